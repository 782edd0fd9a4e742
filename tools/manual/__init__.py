"""Builds the manual as a searchable site: ``make docs``.

The pages are written for GitHub. ``sources`` collects them and whatever they link to, ``references`` generates the
reference pages from the code, and Zensical turns both into HTML. ``mkdocs.yml`` has the navigation and the theme.
"""

from pathlib import Path

ROOT = Path(__file__).parents[2]

"""Builds the manual as a searchable site: ``make docs``.

The pages are written for GitHub, and ``references`` generates some of them from the code. ``sources`` collects them and
whatever they link to, and Zensical turns them into HTML. ``mkdocs.yml`` has the navigation and the theme.
"""

from pathlib import Path

ROOT = Path(__file__).parents[2]

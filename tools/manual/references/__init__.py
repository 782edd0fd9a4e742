"""Generates the reference pages from the code that they describe. They are committed, so that GitHub shows them."""

from __future__ import annotations

from tools.manual import ROOT
from tools.manual.references import catalogues, chaos, commands, configuration, grpc_api, limits, python_api

NOTICE = "<!-- `make references` generates this page from the code. Do not edit it. -->\n\n"


def generate() -> dict[str, str]:
    """Return the Markdown of all generated pages, by path."""
    pages = {
        **grpc_api.pages(),
        **python_api.pages(),
        "docs/reference/commands.md": commands.commands_page(),
        "docs/reference/exit-codes.md": commands.exit_codes_page(),
        "docs/reference/cluster-yml.md": configuration.keys_page(),
        "docs/reference/settings.md": configuration.settings_page(),
        "docs/reference/errors.md": catalogues.errors_page(),
        "docs/reference/metrics.md": catalogues.metrics_page(),
        chaos.PAGE: chaos.reference_page(),
        limits.PAGE: limits.limits_page(),
    }
    return {path: text.replace("\n\n", f"\n\n{NOTICE}", 1) for path, text in pages.items()}  # It follows the title.


def committed() -> dict[str, str]:
    """Return the generated pages that are in the working tree, by path."""
    pages = {page.relative_to(ROOT).as_posix(): page.read_text("utf-8") for page in ROOT.glob("docs/**/*.md")}
    return {path: text for path, text in pages.items() if NOTICE in text}

"""Generates the reference pages from the code that they describe."""

from __future__ import annotations

from tools.manual.references import catalogues, chaos, commands, configuration, grpc_api, python_api

BY_SOURCE = {
    "proto/raftmq/v1": grpc_api.INDEX,
    **{f"proto/{file.name}": grpc_api.page_of(file.name) for file in grpc_api.files()},
    "raftmq/client/__init__.py": python_api.CLIENT_PAGE,
    "raftmq/cli/main.py": "reference/commands.md",
    "raftmq/cli/exit_codes.py": "reference/exit-codes.md",
    "raftmq/config/models.py": "reference/cluster-yml.md",
    "raftmq/settings.py": "reference/settings.md",
    "raftmq/errors.py": "reference/errors.md",
    "raftmq/server/observe/metrics.py": "reference/metrics.md",
    "raftmq/testing/chaos/experiment.py": chaos.PAGE,
}
"""The page that is generated from each source. The manual links to the source, which a reader on GitHub can open, and
the site redirects the link."""


def generate() -> dict[str, str]:
    """Return the Markdown of all reference pages, by path."""
    return {
        **grpc_api.pages(),
        **python_api.pages(),
        "reference/commands.md": commands.commands_page(),
        "reference/exit-codes.md": commands.exit_codes_page(),
        "reference/cluster-yml.md": configuration.keys_page(),
        "reference/settings.md": configuration.settings_page(),
        "reference/errors.md": catalogues.errors_page(),
        "reference/metrics.md": catalogues.metrics_page(),
        chaos.PAGE: chaos.reference_page(),
    }

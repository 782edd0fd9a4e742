"""Keeps the former names of renamed options working, as hidden aliases."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from typer.core import TyperOption

OLD_OPTIONS = {
    "--check": "",
    "--kind": "",
    "--deletions": "",
    "--seconds": "s",
    "--minutes": "m",
    "--days": "d",
    "--delay-ms": "ms",
    "--lease-ms": "ms",
    "--timeout-ms": "ms",
    "--wait-ms": "ms",
    "--retention-ms": "ms",
    "--delete-retention-ms": "ms",
    "--max-compaction-lag-ms": "ms",
    "--min-compaction-lag-ms": "ms",
    "--max-depth-age-ms": "ms",
    "--message-id-window-ms": "ms",
    "--unused-ms": "ms",
}
"""Former option names that still work, each with the unit of its value if it is a duration.

An old name stands for the option whose Python parameter has that name: ``--wait-ms`` for the parameter ``wait_ms``.
"""
OPPOSITES = {"--dry-run": "--no-dry-run", "--allow-unroutable": "--mandatory", "--create": "--no-create"}
"""Maps a flag to a former one that turns it off."""
_BARE_NUMBER = re.compile(r"[0-9.]+")


class OldOption(TyperOption):
    """A hidden alias that accepts the former name of a renamed option. It passes its value to the current option before
    that option is processed.
    """

    def __init__(self, option: Any, old_name: str, *, negates: bool = False) -> None:
        vars(self).update(vars(option))
        self.name = old_name.replace("-", "_")
        self.opts = [old_name]
        self.hidden = True
        self.is_eager = True
        self.required = False
        self.expose_value = False
        self.envvar = None
        self._current_option = option
        self._negates = negates

    def handle_parse_result(self, ctx: Any, opts: Any, args: list[str]) -> tuple[Any, list[str]]:
        value = opts.get(self.name)
        if isinstance(value, str):
            opts[self._current_option.name] = (
                value + OLD_OPTIONS[self.opts[0]] if _BARE_NUMBER.fullmatch(value) else value
            )
        elif value is True:
            opts[self._current_option.name] = not self._negates
        return None, args


def aliases_of(option: Any) -> Iterator[OldOption]:
    """Yield the hidden aliases of a command's option."""
    if option.param_type_name == "option" and _old_name(option) in OLD_OPTIONS.keys() - option.opts:
        yield OldOption(option, _old_name(option))
    for name in OPPOSITES.keys() & option.opts:
        yield OldOption(option, OPPOSITES[name], negates=True)


def _old_name(parameter: Any) -> str:
    return f"--{parameter.name.replace('_', '-')}"

"""The options of ``raftmq restore`` that select topics."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Annotated

import typer

from raftmq.cli.command_runner import stored_patterns
from raftmq.common.virtual_hosts import local_name
from raftmq.core.metadata.cross_protocol_queues import DELAYED_MESSAGES
from raftmq.core.metadata.topics import GROUPS_TOPIC

OnlyOption = Annotated[
    list[str] | None,
    typer.Option(
        "--only",
        metavar="TOPIC",
        callback=stored_patterns,
        help="Restore only this topic or pattern, such as 'orders.*'. Repeatable.",
    ),
]
ExceptOption = Annotated[
    list[str] | None,
    typer.Option(
        "--except", metavar="TOPIC", callback=stored_patterns, help="Do not restore this topic or pattern. Repeatable."
    ),
]


@dataclass(frozen=True)
class TopicSelection:
    """The topics to restore. The offsets of consumer groups are always restored, and delayed messages unless they are
    excepted, because they may be bound for any topic."""

    only: Sequence[str] = ()
    excepted: Sequence[str] = ()

    def __contains__(self, name: object) -> bool:
        def matches(patterns: Sequence[str]) -> bool:
            return any(fnmatchcase(str(name), pattern) for pattern in patterns)

        is_wanted = matches(self.only or ["*"]) or local_name(str(name)) == DELAYED_MESSAGES
        return name == GROUPS_TOPIC or (is_wanted and not matches(self.excepted))

    @property
    def arguments(self) -> list[str]:
        """The command-line arguments that make this selection."""
        return [*(f"--only={pattern}" for pattern in self.only), *(f"--except={pattern}" for pattern in self.excepted)]

    def check(self, names: Collection[str]) -> None:
        """Raise typer.BadParameter if a pattern matches none of the backup's topics."""
        for option, patterns in (("--only", self.only), ("--except", self.excepted)):
            for pattern in patterns:
                if not any(fnmatchcase(name, pattern) for name in names):
                    raise typer.BadParameter(f"the backup has no topic that matches {pattern!r}", param_hint=option)

"""The files through which an experiment aims a kill at a delivery or an acknowledgement, and learns of each one.

    experiment ──writes──> armed ──a node renames it──> claimed ──that node renames it──> done

A rename is atomic, so exactly one node fires a trigger. That node stops the processes itself, because a detour through
the experiment would take longer than the window of the bug. Only a call of one of those processes fires the trigger.
``traced_node`` is the nodes' side.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Literal, NamedTuple

from raftmq.testing.chaos.fault_schema import Moment
from raftmq.testing.chaos.log_tail import LogTail

FOLDER = "deliveries"
DIRECTORY_VARIABLE = "RAFTMQ_CHAOS_DELIVERIES"
IGNORED_VARIABLE = "RAFTMQ_CHAOS_IGNORED_TOPIC"
NODE_VARIABLE = "RAFTMQ_CHAOS_NODE"
TEXT_BYTES_MAX = 2_000

EventKind = Literal["delivered", "acknowledged", "committed"]


def message_preview(key: bytes | None, value: bytes | None) -> str:
    """Return the beginning of a message's key and value as text."""
    return b" ".join(filter(None, (key, value)))[:TEXT_BYTES_MAX].decode(errors="replace")


class MessageEvent(NamedTuple):
    """The delivery or acknowledgement of the offsets from `first` to before `end`, or a commit of the offset `end`."""

    time_ns: int
    """The time on the monotonic clock, which all processes of a machine share."""
    kind: EventKind
    topic: str
    partition: int
    first: int
    end: int
    text: str = ""
    """The content of a message that a queue delivered, because the queue may delete it once it is acknowledged."""
    group: str = ""
    """The queue group or consumer group. It is empty for a plain fetch, which names none."""
    pid: int = 0
    """The session that owns the client's socket, or 0 if it is unknown."""
    connection: str = ""
    """The client's protocol and address."""
    fired: Moment | None = None
    """The moment of the trigger that this event fired. With "acknowledging", the event did not take effect."""


class TriggerTarget(NamedTuple):
    """One command's use of one queue or consumer group. Its plain fetches count as one, whose `group` is empty."""

    process: str
    topic: str | None
    group: str


@dataclass(frozen=True)
class Trigger:
    """An order to stop the sessions `pids`, `delay_s` after one of them has reached `moment`.

    A `topic` or `group` of None stands for any.
    """

    moment: Moment
    topic: str | None
    pids: list[int]
    delay_s: float = 0.0
    group: str | None = None

    def matches(self, event: MessageEvent) -> bool:
        return (
            event.pid in self.pids
            and (self.moment == "received") == (event.kind == "delivered")
            and self.topic in (None, event.topic)
            and self.group in (None, event.group)
        )

    def matching_targets(self, events: Iterable[MessageEvent], commands: Mapping[int, str]) -> list[TriggerTarget]:
        """Return the distinct aims of the matching events. `commands` has the command of each process id."""
        aims = {
            TriggerTarget(
                commands[event.pid],
                event.topic if event.group and event.kind != "committed" else self.topic,
                event.group,
            )
            for event in filter(self.matches, events)
        }
        return sorted(aims, key=str)


class TriggerFiles:
    """The directory that holds the trigger of one run and each node's log of message events."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._armed, self._claimed, self._done = (directory / name for name in ("armed", "claimed", "done"))
        self._ports_file = directory / "ports"
        self._event_log_tails: dict[Path, LogTail] = {}
        self._events: list[MessageEvent] = []

    def prepare_nodes(self, ignored_topic: str) -> tuple[str, ...]:
        """Create the directory, and return the shell lines that start a node through ``traced_node``."""
        self._directory.mkdir(exist_ok=True)
        return (
            f'export {DIRECTORY_VARIABLE}="{self._directory}" {IGNORED_VARIABLE}="{ignored_topic}"',
            f'export {NODE_VARIABLE}="$node"',
            'set -- -m raftmq.testing.chaos.application.traced_node "$@"',
        )

    def publish_ports(self, ports: Mapping[int, Mapping[str, int]]) -> None:
        """Tell the nodes which port the application dials, by node and protocol."""
        self._directory.mkdir(exist_ok=True)
        self._ports_file.write_text(json.dumps(ports))

    def arm(self, trigger: Trigger) -> None:
        self._done.unlink(missing_ok=True)
        draft = self._directory / "draft"
        draft.write_text(json.dumps(asdict(trigger)))
        draft.rename(self._armed)

    def disarm(self) -> bool:
        """Withdraw the trigger. Return False if a node has already claimed it."""
        try:
            self._armed.unlink()
        except FileNotFoundError:
            return False
        return True

    @property
    def is_armed(self) -> bool:
        return self._armed.exists()

    @property
    def is_done(self) -> bool:
        """Whether the processes are stopped, and the node has handled the request that fired the trigger."""
        return self._done.exists()

    def events(self) -> list[MessageEvent]:
        """Return all events so far. Later calls append to the same list, which is not in time order."""
        self._events += self.new_events()
        return self._events

    # -- in a node ---------------------------------------------------------------------------------------------------

    def new_events(self) -> Iterator[MessageEvent]:
        """Yield the events that any node has logged since the last call."""
        for path in self._directory.glob("*.jsonl"):
            lines = self._event_log_tails.setdefault(path, LogTail(path)).new_lines()
            yield from (MessageEvent(*json.loads(line)) for line in lines)

    def dialed_port(self, node: str, protocol: str) -> int:
        port: int = json.loads(self._ports_file.read_bytes())[node][protocol]
        return port

    def armed_trigger(self) -> Trigger | None:
        try:
            return Trigger(**json.loads(self._armed.read_bytes()))
        except FileNotFoundError:
            return None

    def claim_trigger(self) -> Trigger | None:
        """Take the armed trigger, unless another node has. It may have been replaced since `armed_trigger`."""
        try:
            self._armed.rename(self._claimed)
        except FileNotFoundError:
            return None
        return Trigger(**json.loads(self._claimed.read_bytes()))

    def finish(self) -> None:
        self._claimed.replace(self._done)

"""From an exchange along the bindings that fit to topics.

    publish ──> exchange ──binding──> topic
                   │  └─────binding──> exchange ──binding──> topic ...
                   └──none fits──> alternate exchange ──binding──> topic

Exchanges take their turns in the order in which they are reached, each once: circles are harmless, and a topic is
named once however many ways lead to it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from raftmq.common.frozen import frozen
from raftmq.core.exchanges.matching import Matcher
from raftmq.core.metadata.exchanges import SNS, Binding, ExchangeRecord
from raftmq.core.metadata.maps import differences
from raftmq.errors import PreconditionFailed, UnknownExchange

NAME_SHOWN = 100


@frozen
class Step:
    """An exchange's turn."""

    exchange: str
    bindings: tuple[Binding, ...]
    """Those that fit, in the order in which they were added."""
    alternate: str = ""
    """Where it goes on because none fits; empty: nowhere, or not needed."""


@frozen
class Route:
    topics: tuple[str, ...]
    """Each once, in the order in which they are reached. None: unroutable."""
    steps: tuple[Step, ...]
    rejection: str = ""
    """Why only SNS's publishers may take this route, which has no `topics` then: a binding on it asks for a filter or
    an envelope. To pass over these, or over the binding, would be a silent error. Empty: anybody may."""

    def unless_refused(self) -> Route:
        """Raises PreconditionFailed."""
        if self.rejection:
            raise PreconditionFailed(self.rejection, field="exchange")
        return self


class Router:
    """The exchanges of one image. A matcher is compiled when it is first needed. Matchers are shared with the router
    before, and catch up with their exchange when they are used: there are never more of them than exchanges."""

    def __init__(self, exchanges: Mapping[str, ExchangeRecord], before: Router | None = None) -> None:
        self.exchanges = exchanges
        self._matchers: dict[str, Matcher] = {} if before is None else before._matchers
        if before is not None and self._matchers:
            for old, new in differences(before.exchanges, exchanges):
                if old is not None and new is None:
                    self._matchers.pop(old.name, None)

    def route(
        self, exchange: str, routing_key: str, headers: Sequence[tuple[str, bytes]] = (), more_keys: Sequence[str] = ()
    ) -> Route:
        """Where a record goes that is published to `exchange`. `more_keys`: at each exchange, a binding may fit one of
        these instead. Raises UnknownExchange."""
        if exchange not in self.exchanges:
            raise UnknownExchange(f"there is no exchange {exchange[:NAME_SHOWN]!r}", field="exchange")
        by_name: dict[str, list[bytes]] = {}
        for name, value in headers:
            by_name.setdefault(name, []).append(value)
        reached: dict[str, None] = {exchange: None}
        turns = [exchange]
        topics: dict[str, None] = {}
        steps: list[Step] = []
        for name in turns:
            step = self.step(name, (routing_key, *more_keys), by_name)
            steps.append(step)
            topics.update((binding.topic, None) for binding in step.bindings if binding.topic)
            for further in (*(binding.exchange for binding in step.bindings), step.alternate):
                if further and further not in reached:
                    reached[further] = None
                    turns.append(further)
        if any(binding.label.startswith(SNS) for step in steps for binding in step.bindings):
            error = f"exchange {exchange} leads to a subscription with a filter or an envelope: publish by SNS"
            return Route((), tuple(steps), error)
        return Route(tuple(topics), tuple(steps))

    def step(self, name: str, keys: Sequence[str], headers: Mapping[str, list[bytes]]) -> Step:
        """The turn of one exchange."""
        matcher, exchange = self._matchers.get(name), self.exchanges[name]
        if matcher is None or matcher.exchange is not exchange:
            matcher = self._matchers[name] = Matcher(exchange) if matcher is None else matcher.following(exchange)
        fitting = tuple(binding for key in keys for binding in matcher.fitting(key, headers))
        return Step(name, fitting, "" if fitting else matcher.exchange.alternate)

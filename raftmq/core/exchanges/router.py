"""Routes a record from an exchange, through the matching bindings, to topics.

    publish ──> exchange ──binding──> topic
                   │  └─────binding──> exchange ──binding──> topic ...
                   └──none fits──> alternate exchange ──binding──> topic

Each exchange is visited once, in the order in which it is reached. So cycles are harmless, and a topic is listed once
however many paths lead to it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from raftmq.common.frozen_dataclass import frozen
from raftmq.core.exchanges.matching import Matcher
from raftmq.core.metadata.exchanges import SNS, Binding, ExchangeKind, ExchangeRecord
from raftmq.core.metadata.immutable_maps import differences
from raftmq.errors import PreconditionFailed, UnknownExchange

NAME_SHOWN = 100


@frozen
class RouteHop:
    """One hop of a record's route: the bindings of one exchange that match it, or the alternate exchange."""

    exchange: str
    bindings: tuple[Binding, ...]
    """The matching bindings, in the order in which they were added."""
    alternate: str = ""
    """The alternate exchange that is used because no binding matches. Empty if there is none or it is not needed."""


@frozen
class Route:
    topics: tuple[str, ...]
    """Each destination once, in the order reached. Empty if the record is unroutable."""
    steps: tuple[RouteHop, ...]
    rejection: str = ""
    """Why only SNS publishers may use this route, or empty if anyone may. A binding on such a route needs a filter or
    an envelope, and ignoring these or the binding would be a silent error. The route then has no `topics`.
    """

    def raise_if_refused(self) -> Route:
        """Return this routing result, or raise PreconditionFailed with the reason in `rejection` if the record was
        rejected.
        """
        if self.rejection:
            raise PreconditionFailed(self.rejection, field="exchange")
        return self


class Router:
    """Routes records through the exchanges and bindings in one version of the cluster metadata.

    A matcher is compiled on first use. Matchers are shared with the previous router and catch up with their exchange
    when they are used, so there is at most one per exchange.
    """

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
        """Route a record that is published to `exchange`. Raises UnknownExchange.

        At each exchange, a binding may match one of `more_keys` instead of the routing key. They are not hashed.
        """
        if exchange not in self.exchanges:
            raise UnknownExchange(f"there is no exchange {exchange[:NAME_SHOWN]!r}", field="exchange")
        by_name: dict[str, list[bytes]] = {}
        for name, value in headers:
            by_name.setdefault(name, []).append(value)
        reached: dict[str, None] = {exchange: None}
        turns = [exchange]
        topics: dict[str, None] = {}
        steps: list[RouteHop] = []
        for name in turns:
            is_hashed = self.exchanges[name].kind is ExchangeKind.CONSISTENT_HASH
            step = self.step(name, (routing_key,) if is_hashed else (routing_key, *more_keys), by_name)
            steps.append(step)
            topics.update((binding.topic, None) for binding in step.bindings if binding.topic)
            for further in (*(binding.exchange for binding in step.bindings), step.alternate):
                if further and further not in reached:
                    reached[further] = None
                    turns.append(further)
        if any(binding.label.startswith(SNS) for step in steps for binding in step.bindings):
            error = f"exchange {exchange} routes to an SNS subscription with a filter or an envelope: publish by SNS"
            return Route((), tuple(steps), error)
        return Route(tuple(topics), tuple(steps))

    def step(self, name: str, keys: Sequence[str], headers: Mapping[str, list[bytes]]) -> RouteHop:
        """Find the bindings of the exchange `name` that match a record, or its alternate exchange if none does."""
        matcher, exchange = self._matchers.get(name), self.exchanges[name]
        if matcher is None or matcher.exchange is not exchange:
            matcher = self._matchers[name] = Matcher(exchange) if matcher is None else matcher.for_new_version(exchange)
        fitting = tuple(binding for key in keys for binding in matcher.matching_bindings(key, headers))
        alternate = "" if fitting else exchange.effective_alternate
        return RouteHop(name, fitting, alternate if alternate and alternate in self.exchanges else "")

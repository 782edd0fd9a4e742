"""The dead-letter history of a message, which its ``x-death`` header holds. This does no IO.

The history decides whether a dead letter is dropped as part of a cycle, so only the broker may write it. But clients
often publish a message again with all its headers. As in RabbitMQ 4, such a header reaches consumers unchanged, and is
replaced when the message is next dead-lettered.

The internal header `VALID_IN` tells the two apart. It names the queue to which the broker has sent a dead letter, and
the history counts only in that queue. Publishing overwrites it with an empty name, and a record that another protocol
copies to a different queue names the wrong one. AMQP clients never see it. Dead letters that earlier releases stored do
not have it, and keep their history.
"""

from __future__ import annotations

import time
from typing import Any

from raftmq.common.virtual_hosts import DEFAULT_VHOST, VirtualHost
from raftmq.core.records.headers import DEATH_VALID_IN as VALID_IN
from raftmq.core.records.headers import LAST_DEATH_QUEUE
from raftmq.protocols.amqp.wire.field_tables import Timestamp
from raftmq.protocols.amqp.wire.message_envelope import Envelope, encode_exchange_and_key

REJECTED = "rejected"
"""The reason of a message that a client has rejected."""


def mark_history_untrusted(envelope: Envelope) -> Envelope:
    """Return a published message's envelope, with any client-supplied ``x-death`` history marked as untrusted."""
    headers = envelope.headers
    if "x-death" in headers or LAST_DEATH_QUEUE in headers or VALID_IN in headers:
        return envelope.with_changes(headers={VALID_IN: ""})
    return envelope


def without_death_marker(envelope: Envelope) -> Envelope:
    """Remove the broker's internal ``x-death`` marker header from a message that is delivered to a client."""
    return envelope.with_changes(headers={VALID_IN: None}) if VALID_IN in envelope.headers else envelope


def with_death_marker(dead_letter: Envelope, queue: str, vhost: VirtualHost = DEFAULT_VHOST) -> Envelope:
    """Return a dead letter's envelope with an internal header that marks its ``x-death`` history as written by the
    broker for the destination `queue`.
    """
    return dead_letter.with_changes(headers={VALID_IN: vhost.broker_name(queue)})


def dead_letter_envelope(
    envelope: Envelope, queue: str, reason: str, exchange: str, key: str | None, vhost: VirtualHost = DEFAULT_VHOST
) -> tuple[Envelope, list[str]]:
    """Build the envelope with which a message is dead-lettered, with an updated ``x-death`` header. Return it with the
    additional routing keys. `key` is the dead-letter routing key, or None to keep the message's own keys.
    """
    copies = envelope.headers.get("CC")
    keys = [copy_key for copy_key in copies if isinstance(copy_key, str)] if isinstance(copies, list) else []
    death: dict[str, Any] = {
        "count": 1,
        "reason": reason,
        "queue": queue,
        "time": Timestamp(time.time()),
        "exchange": envelope.exchange,
        "routing-keys": [envelope.key, *keys],
    }
    if (expiration := envelope.properties.get("expiration")) is not None:
        death["original-expiration"] = expiration.decode()
    is_trusted = envelope.headers.get(VALID_IN) in (None, vhost.broker_name(queue))
    history = _history_entries(envelope) if is_trusted else []
    others = []
    for before in history:
        if (before.get("queue"), before.get("reason")) != (queue, reason):
            others.append(before)
        elif isinstance(count := before.get("count"), int) and 0 <= count < 2**62:
            death = before | {"count": count + 1}
    summary = {"reason": reason, "queue": queue, "exchange": envelope.exchange}
    headers: dict[str, Any] = {"x-death": [death, *others], VALID_IN: None}
    if not history:
        headers |= {f"x-first-death-{name}": value for name, value in summary.items()}
    headers |= {f"x-last-death-{name}": value for name, value in summary.items()}
    if key is not None:
        headers["CC"], keys = None, []
    route = encode_exchange_and_key(exchange, envelope.raw_routing_key if key is None else key)
    return envelope.with_changes(route, headers, expiration=None), keys


def _history_entries(envelope: Envelope) -> list[dict[str, Any]]:
    """Return the entries of the ``x-death`` header, newest first."""
    deaths = envelope.headers.get("x-death")
    return [death for death in deaths if isinstance(death, dict)] if isinstance(deaths, list) else []


def closes_cycle(dead_letter: Envelope, queue: str) -> bool:
    """Return whether dead-lettering a message to `queue` would form a cycle: it was dead-lettered from that queue
    before, and no client has rejected it since.
    """
    for death in _history_entries(dead_letter):
        if death.get("reason") == REJECTED:
            return False
        if death.get("queue") == queue:
            return True
    return False

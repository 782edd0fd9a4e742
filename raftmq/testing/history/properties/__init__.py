"""The correctness and availability checks (properties) that are run on the recorded history of a test.

Each is a pure function of the history. Its docstring states the property and is printed in reports, and a code such as
``L1`` at its start is the property's id. All checks take time linear in the number of events, except for sorting.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial

from raftmq.common.frozen_dataclass import frozen
from raftmq.testing.history.history import History
from raftmq.testing.history.properties import (
    application,
    availability,
    elections,
    groups,
    liveness,
    log_integrity,
    node_metadata,
    order,
    progress,
    queues,
    resource_leaks,
    stored_copies,
    topics,
    transactions,
)
from raftmq.testing.history.properties.check_result import Findings
from raftmq.testing.history.properties.recovery_limits import Bounds


@frozen
class Check:
    name: str
    run: Callable[[History], Findings]
    statement: str
    """The description of the property. It begins with the property's id, such as ``L1``, if it has one."""

    @property
    def description(self) -> str:
        """The statement for reports, without the ids, which only the source code uses."""
        return re.sub(r"^[A-Z]\d+[^.]*\. ", "", self.statement)


_PROPERTIES: tuple[Callable[..., Findings], ...] = (
    log_integrity.offset_agreement,
    log_integrity.no_duplicate,
    log_integrity.no_lost_write,
    log_integrity.delivered,
    log_integrity.no_phantom,
    order.real_time_order,
    order.producer_order,
    order.fencing,
    order.poll_order,
    log_integrity.no_dirty_read,
    order.latest_offset,
    order.epoch_order,
    log_integrity.batch_atomicity,
    order.log_start,
    log_integrity.replicas_equal,
    node_metadata.metadata_versions,
    topics.topics,
    node_metadata.assignments,
    node_metadata.incarnations,
    node_metadata.resources,
    queues.queue_tokens,
    queues.queue_no_redelivery,
    queues.queue_no_vanish,
    queues.queue_attempts,
    queues.queue_leases,
    queues.queue_counts,
    queues.queue_key_order,
    queues.queue_effectively_once,
    queues.queue_schedule,
    groups.group_offsets,
    groups.group_progress,
    groups.group_fencing,
    groups.group_owners,
    groups.group_delivered,
    transactions.transaction_atomicity,
    stored_copies.retention,
    stored_copies.restore,
    stored_copies.promotion,
    resource_leaks.growth,
    application.application_runs,
    application.application_queues,
    application.application_groups,
    application.application_resumes,
    progress.application_progress,
    application.application_check,
    progress.client_progress,
    availability.availability,
    elections.elections,
    liveness.liveness,
)
_BOUNDED = (
    log_integrity.no_lost_write,
    log_integrity.no_dirty_read,
    order.log_start,
    availability.availability,
    elections.elections,
    liveness.liveness,
    application.application_resumes,
    progress.application_progress,
    progress.client_progress,
)
"""Properties that also depend on the experiment's bounds."""


def _name(check: Callable[..., Findings]) -> str:
    return check.__name__.replace("_", "-")


NAMES: tuple[str, ...] = tuple(map(_name, _PROPERTIES))


def bounded_properties(bounds: Bounds) -> dict[str, str]:
    """Return the properties for which an experiment sets a bound, each with the bound in words."""
    promises: dict[str, str] = {}
    times = (("most", bounds.unavailable_s_max), ("least", bounds.unavailable_s_min))
    if allowed := [f"at {word} {bound:g} s" for word, bound in times if bound is not None]:
        promises["availability"] = ", ".join(allowed)
    if bounds.elections_max is not None:
        promises["elections"] = f"at most {bounds.elections_max}"
    for name, limit in (("client-progress", bounds.client_wait), ("application-progress", bounds.application_wait)):
        if limit is not None:
            promises[name] = f"at most {limit.seconds:g} s"
    return promises


def all_checks(bounds: Bounds) -> tuple[Check, ...]:
    """Return all properties, in the order in which reports show them."""
    return tuple(
        Check(
            _name(check),
            partial(check, bounds=bounds) if check in _BOUNDED else check,
            " ".join((check.__doc__ or "").split()),
        )
        for check in _PROPERTIES
    )

"""The policies that apply to one queue or exchange, as its record in the cluster metadata stores them."""

from __future__ import annotations

from raftmq.common.frozen_dataclass import frozen


@frozen
class AppliedPolicy:
    """The policy and the operator policy that match a queue or an exchange. One of the two names may be empty."""

    name: str
    operator_name: str
    definition: str
    """The merged definitions, as a JSON object."""
    unused_ms: int = 0
    """The topic is deleted once it has been unused for this long. 0 means that no policy deletes it."""
    alternate: str = ""
    """The broker's name of the alternate exchange that the policy gives to an exchange. It need not exist."""


@frozen
class PolicyApplied:
    """An event that changes which policies apply to a topic or, if `exchange` is set, to an exchange. `policy` is None
    if no policy applies any more.
    """

    topic_id: int
    exchange: str
    policy: AppliedPolicy | None

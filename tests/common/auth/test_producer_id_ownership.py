"""Each producer id belongs to one user, without a stored list of owners."""

from __future__ import annotations

import pytest

from raftmq.common.auth.principals import Caller
from raftmq.common.auth.producer_id_ownership import ProducerOwners
from raftmq.errors import NotReady, PermissionDenied

BILLING = Caller.user("billing")
OTHER = Caller.user("other")


class Cluster:
    def __init__(self, secret: bytes = b"", error: Exception | None = None) -> None:
        self.secret = secret
        self.error = error

    async def ensure(self, _timeout_ms: int) -> None:
        if self.error is not None:
            raise self.error
        self.secret = b"of the cluster"

    @property
    def owners(self) -> ProducerOwners:
        return ProducerOwners(lambda: self.secret, self.ensure)


async def test_producer_id_is_usable_only_by_its_owner_on_every_node() -> None:
    cluster = Cluster()
    first = await cluster.owners.tag_with_owner(BILLING, 7)
    assert first + 1 == await cluster.owners.tag_with_owner(BILLING, 8)
    assert first < 2**53
    for producer in (first, first + 1_000):
        cluster.owners.check(BILLING, producer, "f")
        with pytest.raises(PermissionDenied) as refused:
            cluster.owners.check(OTHER, producer, "f")
        assert refused.value.field == "f"


async def test_producer_id_owner_check_raises_not_ready_until_the_cluster_secret_is_known() -> None:
    first = await Cluster().owners.tag_with_owner(BILLING, 7)
    with pytest.raises(NotReady):
        Cluster().owners.check(BILLING, first, "f")

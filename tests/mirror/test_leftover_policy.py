"""A policy that only the standby has would apply to the queues that applications declare after the switch."""

from __future__ import annotations

import asyncio

import pytest

from raftmq.mirror.findings import Kind
from tests.support.mirrors import differences
from tests.support.switch.scenario import MirrorProcess
from tests.support.switch.sites import two_sites

pytestmark = pytest.mark.extended


@pytest.mark.parametrize(
    ("is_in_source", "expected"), [(True, [Kind.POLICIES]), (False, [Kind.POLICIES, Kind.VIRTUAL_HOSTS])]
)
def test_mirror_reports_a_policy_that_only_the_standby_has_in_a_vhost_without_topics(
    is_in_source: bool, expected: list[str]
) -> None:
    async def scenario() -> list[str]:
        async with east.grpc() as source, west.grpc() as standby:
            await source.admin.create_topic("orders", partitions=1)
            if is_in_source:
                await source.admin.create_virtual_host("shop")
            await standby.admin.create_virtual_host("shop")
            await standby.policies.set("limit", ".*", {"max-length": 1}, vhost="shop")
            MirrorProcess(east, west, skip_deleted=False).start()
            await asyncio.sleep(5)  # virtual time
            return await differences(standby, "orders")

    with two_sites(1) as (east, west):
        assert east.run(scenario()) == expected

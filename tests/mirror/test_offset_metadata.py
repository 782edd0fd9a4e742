"""The metadata of a committed offset may change in the source while no mirror runs."""

from __future__ import annotations

import pytest

from raftmq.client.client import Client
from raftmq.mirror.destination import Destination
from raftmq.mirror.findings import Kind
from raftmq.mirror.promotion import describe_topics, findings_of
from raftmq.testing.sim.pairs.mirror import PREFIX
from tests.mirror.test_mirror import COPY, TOPIC, catch_up, simulate, write


@pytest.mark.parametrize(("before", "expected", "is_listed"), [("", "new", False), ("old", "old", True)])
def test_it_is_copied_unless_the_standby_has_its_own(before: str, expected: str, is_listed: bool) -> None:
    async def scenario(client: Client) -> None:
        await client.admin.create_topic(TOPIC, partitions=1)
        await write(client, b"a")
        for metadata in (before, "new"):
            await client.groups.commit_offsets("billing", {(TOPIC, 0): 1}, metadata=metadata)
            await catch_up(client)
        assert (await client.groups.committed(PREFIX + "billing"))[COPY, 0].metadata == expected
        findings = findings_of(await describe_topics(Destination(client), [COPY]))
        assert any(one.kind == Kind.OFFSETS and "other metadata" in one.text for one in findings) == is_listed

    simulate(scenario)

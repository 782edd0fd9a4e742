"""``raftmq cluster recover`` prints a plan, and carries it out only when it is given that plan's id."""

from __future__ import annotations

from tests.cli.conftest import Command
from tests.support.messages import says

OK, REFUSED = 0, 4


async def test_it_shows_the_plan_and_the_command_that_carries_it_out(client_command: Command) -> None:
    planned = await client_command("cluster", "recover")
    assert planned.code == OK
    assert (
        "A majority of the replicas is lost for the metadata and 1 partition. Nothing has been changed" in planned.out
    )
    assert says(planned.out, "records-before-offset", high_watermark=90)
    assert "10 records" in planned.out
    assert "2023-11-14 22:13:20 UTC" in planned.out
    assert says(planned.out, "never-start-again-with-these-disks", lost="nodes 2, 3")
    assert "To proceed, run 'raftmq cluster recover --confirm c0ffee'\n" in planned.out
    done = await client_command("cluster", "recover", "--confirm", "c0ffee")
    assert done.code == OK
    assert says(done.out, "node-raftmq-cluster-repair-node-brings", node_id=2, first="", node_id2=2)
    assert "node 3: start it with an empty data directory, then 'raftmq cluster repair-node 3'" in done.out


async def test_another_plan_is_refused(client_command: Command) -> None:
    refused = await client_command("cluster", "recover", "--confirm", "beef")
    assert (refused.code, "another plan" in refused.err) == (REFUSED, True)
    told = await client_command("cluster", "recover", "--json")
    assert [group["lost"] for group in told.document["groups"]] == [[2, 3], [2, 3]]

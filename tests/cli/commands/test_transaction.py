"""``raftmq transaction`` as a script sees it."""

from __future__ import annotations

from typing import Any

import pytest

import raftmq
from raftmq.errors import TransactionAborted
from tests.cli.conftest import Command
from tests.support.client.cluster import Cluster

pytestmark = pytest.mark.extended

OK = 0
USAGE = 2
REFUSED = 4


async def test_hung_transaction_can_be_listed_described_and_aborted(client_command: Command, cluster: Cluster) -> None:
    def open_for_long(*transactions: Any) -> None:
        for transaction in transactions:
            if transaction.HasField("open_for"):
                transaction.open_for.FromMilliseconds(7_500)

    cluster.create("bills", partitions=4)
    cluster.edits["ListTransactions"] = lambda response: open_for_long(*response.transactions)
    cluster.edits["DescribeTransaction"] = lambda response: (
        open_for_long(response.transaction),
        response.groups.append("nightly"),
    )
    assert (await client_command("transaction", "list")).err == "no transactions\n"

    async def hang(client: raftmq.Client) -> None:
        async with client.transaction("billing") as transaction:
            await (await transaction.send("bills", b"a", partition=3))
            listed = await client_command("transaction", "list", "--state", "open")
            producer_id = (await client.transactions.describe("billing")).producer_id
            assert [line.split() for line in listed.out.splitlines()] == [
                ["id", "state", "open", "for", "producer/epoch"],
                ["billing", "open", "7.5", "s", f"{producer_id}/0"],
            ]
            described = await client_command("transaction", "describe", "billing")
            assert "billing: open for 7.5 s; if its application does not end it, it is aborted in 52 s" in described.out
            assert "partitions: bills/3\noffsets of consumer groups: nightly\n" in described.out
            described = await client_command("transaction", "describe", "billing", "--json")
            assert described.document["partitions"] == [["bills", 3]]
            aborted = await client_command("transaction", "abort", "billing", "--yes")
            assert (aborted.code, aborted.out) == (OK, "aborted the transaction of billing\n")

    async with raftmq.connect(cluster.addresses) as client:
        with pytest.raises(TransactionAborted):
            await hang(client)
        producer_id = (await client.transactions.describe("billing")).producer_id
    again = await client_command("transaction", "abort", "billing", "--yes")
    assert again.out == "no transaction of billing is open\n"
    listed = await client_command("transaction", "list", "--json")
    assert listed.document == [
        {"id": "billing", "state": "aborted", "open_ms": None, "producer_id": producer_id, "producer_epoch": 1}
    ]
    described = await client_command("transaction", "describe", "billing", "--json")
    assert (described.document["timeout_ms"], described.document["partitions"]) == (60_000, [])


async def test_transaction_commands_reject_invalid_arguments(client_command: Command) -> None:
    unknown = await client_command("transaction", "describe", "nothing")
    assert (unknown.code, "'raftmq transaction list'" in unknown.err) == (REFUSED, True)
    assert (await client_command("transaction", "list", "--state", "closed")).code == USAGE
    unasked = await client_command("transaction", "abort", "billing", stdin=b"")
    assert (unasked.code, "--yes" in unasked.err) == (USAGE, True)

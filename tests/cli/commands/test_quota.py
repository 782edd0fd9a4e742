"""``raftmq quota`` as a script sees it."""

from __future__ import annotations

import pytest

from raftmq.common import rpc_methods
from raftmq.v1.admin_pb2 import Quota
from tests.cli.conftest import Command
from tests.support.client.cluster import Cluster

pytestmark = pytest.mark.extended

OK = 0
USAGE = 2


def quotas(cluster: Cluster) -> dict[str, Quota]:
    return {quota.client_id: quota for quota in cluster.call(rpc_methods.LIST_QUOTAS).quotas}


def unwrapped(boxed: str) -> str:
    return " ".join(boxed.replace("│", " ").split())


async def test_quotas_are_set_listed_and_deleted(client_command: Command, cluster: Cluster) -> None:
    none = await client_command("quota", "list")
    assert (none.code, none.out, none.err) == (OK, "", "no quotas: clients are not limited\n")
    named = await client_command("quota", "set", "app", "--produce-bytes", "1000000", "--fetch-bytes", "7")
    assert (named.code, named.out) == (OK, "set the quota of app\n")
    default = await client_command("quota", "set", "--requests", "10")
    assert default.out == "set the quota of everybody else\n"
    assert quotas(cluster)["app"].produce_bytes_per_s == 1_000_000

    table = await client_command("quota", "list")
    assert [line.split() for line in table.out.splitlines()[1:]] == [
        ["everybody", "else", "-", "-", "10"],
        ["app", "1,000,000", "7", "-"],
    ]
    listed = await client_command("quota", "list", "--json")
    assert listed.document == [
        {"client_id": "", "produce_bytes_per_s": 0, "fetch_bytes_per_s": 0, "requests_per_s": 10},
        {"client_id": "app", "produce_bytes_per_s": 1_000_000, "fetch_bytes_per_s": 7, "requests_per_s": 0},
    ]

    await client_command("quota", "set", "app", "--fetch-bytes", "0")
    kept = quotas(cluster)["app"]
    assert (kept.produce_bytes_per_s, kept.fetch_bytes_per_s) == (1_000_000, 0), "what is not named stays"

    deleted = await client_command("quota", "delete", "app")
    assert (deleted.code, deleted.out, sorted(quotas(cluster))) == (OK, "deleted the quota of app\n", [""])


async def test_quota_set_rejects_invalid_arguments(client_command: Command, cluster: Cluster) -> None:
    ended = await client_command("quota", "set", "app", "--requests", "-1")
    assert (ended.code, "--requests" in ended.err, quotas(cluster)) == (USAGE, True, {})
    nothing = await client_command("quota", "set", "app")
    assert (nothing.code, "--requests" in nothing.err, quotas(cluster)) == (USAGE, True, {}), "it would change nothing"
    unset = await client_command("quota", "set", "", "--requests", "1")
    assert (unset.code, quotas(cluster)) == (USAGE, {}), "an unset variable"
    assert "omit it to set the default quota" in unwrapped(unset.err)
    result = await client_command("quota", "set", "--help")
    assert (
        result.code,
        "[CLIENT]" in result.out,
        "Omit it for the default quota" in unwrapped(result.out),
    ) == (OK, True, True)

"""The calls that the console makes for searches, counts and plans, on three real nodes."""

from __future__ import annotations

import asyncio
import base64
import re
import shlex
from typing import Any

import aiohttp
import pytest
import typer.main

from raftmq.cli.local_cluster import LocalCluster
from raftmq.cli.main import build
from raftmq.core.records.batch import partition_for_key
from raftmq.settings import QUEUE_GROUP_SETTINGS, TOPIC_SETTINGS
from tests.cli.conftest import Command, against, raftmq_command
from tests.server.console.api import Api, Refused, b64

__all__ = ["raftmq_command"]

pytestmark = pytest.mark.integration

MAILER = {"topic": "mails", "group": "mailer"}


def values(answer: Any) -> list[str]:
    return [base64.b64decode(found["record"]["record"]["value"]).decode() for found in answer["records"]]


async def plan(api: Api, **change: Any) -> str:
    """Make a plan and return its id, after checking that the command line can parse its command."""
    made = (await api("Plans.MakePlan", **change))["plan"]
    if made["command"]:
        _, noun, verb, *arguments = shlex.split(made["command"])
        group: Any = typer.main.get_command(build([noun]))
        group.commands[noun].commands[verb].make_context(verb, arguments)
    return str(made["planId"])


async def apply(api: Api, plan_id: str) -> str:
    return str((await api("Plans.ApplyPlan", planId=plan_id))["outcome"])


async def test_record_search_finds_keys_and_does_not_count_as_fetch_traffic(cluster: LocalCluster, api: Api) -> None:
    await api.topic("looked", partitions=3)
    home = partition_for_key(b"7", 3)
    await api.produce("looked", "the one", key="7", partition=home)
    await api.produce("looked", *["7"] * 1200, key="17", partition=home)
    await api.produce("looked", "misplaced", key="7", partition=(home + 1) % 3)
    await api.produce("looked", "stray", key="x", partition=(partition_for_key(b"x", 3) + 1) % 3)
    by_key = {"topic": "looked", "key": b64("7")}
    assert values(await api("Monitoring.SearchRecords", **by_key)) == ["misplaced", "the one"]
    assert values(await api("Monitoring.SearchRecords", topic="looked", key=b64("x"))) == ["stray"]
    assert values(await api("Monitoring.SearchRecords", topic="looked", until="2020-01-01T00:00:00Z")) == []
    assert [found["topic"] for found in (await api("Monitoring.FindKey", key=b64("7")))["found"]] == ["looked"]

    for offset in (1, 2):
        await api(
            "Groups.CommitOffsets", group="billing", offsets=[{"topic": "looked", "partition": home, "offset": offset}]
        )
        await api("Groups.DescribeConsumerGroup", group="billing")
        appended, read = (await api("Monitoring.TraceRecord", topic="looked", partition=home, offset=0))["events"]
        assert (read["timeIsUnknown"], read["time"]) == (True, appended["time"])
    async with aiohttp.ClientSession() as session:
        metrics = "".join(
            [await (await session.get(f"{Api(cluster, node).address}/metrics")).text() for node in (1, 2, 3)]
        )
    assert re.search(r'produced_records\S*topic="looked"\S* [1-9]', metrics)
    assert not re.search(r'fetched_records\S*topic="looked"\S* [1-9]', metrics)


async def test_dead_letters_are_counted_by_cause_and_listed_in_pages(api: Api) -> None:
    await api.topic("mails", partitions=2)
    for partition in (0, 1, 0, 1):
        await api.produce("mails", *["x" * 300_000] * 2, partition=partition)
    await api.park("mails", "mailer", "PRINTER", "jam", 5)
    await api.park("mails", "mailer", "PRINTER", "", 3)
    assert await api.causes("mails", "mailer") == {"PRINTER: jam": 5, "PRINTER: ": 3}
    listed = []
    start = {}
    while start is not None:
        page = await api(
            "Monitoring.ListMessages", **MAILER, state="MESSAGE_STATE_PARKED", filter={"error": "jam"}, limit=2,
            previewBytes=3, start=start,
        )  # fmt: skip
        listed = listed + page["messages"]
        start = page.get("next")
    assert len({(one["partition"], one["message"]["offset"]) for one in listed}) == len(listed) == 5
    assert {(one["valueBytes"], one["message"]["record"]["value"]) for one in listed} == {(300_000, b64("xxx"))}


async def test_confirming_a_previewed_dead_letter_drop_deletes_only_the_previewed_ones_or_fails_if_stale(
    cluster: LocalCluster, api: Api
) -> None:
    await api.topic("mails", *"0123")
    await api.park("mails", "mailer", "TEMPLATE", "", 2)
    dropping, redriving = await plan(api, drop=MAILER), await plan(api, redrive=MAILER)
    await api.park("mails", "mailer", "TEMPLATE", "")
    outcomes = await asyncio.gather(*(apply(Api(cluster, node), dropping) for node in (1, 2, 3)))
    assert outcomes == ["Dropped 2 dead letters."] * 3
    with pytest.raises(Refused, match="PLAN_OUTDATED"):
        await apply(api, redriving)
    *_, dropped, state = (await api("Monitoring.TraceRecord", topic="mails", partition=0, offset=0))["events"]
    assert (dropped["dropped"], state["detail"]) == (True, "dropped from the dead letters")

    dropping = await plan(api, drop=MAILER)
    await api("Queue.Redrive", **MAILER)
    await api.park("mails", "mailer", "OTHER", "", 2)
    with pytest.raises(Refused, match="PLAN_OUTDATED"):
        await apply(api, dropping)
    assert await api.causes("mails", "mailer") == {"OTHER: ": 2}


async def test_applying_a_console_dry_run_fails_as_outdated_after_a_conflicting_change(api: Api) -> None:
    await apply(api, await plan(api, createTopic={"name": "-mails", "partitions": 1, "settings": ["retention=7d"]}))
    described = (await api("Monitoring.DescribeSettings", topic="-mails"))["settings"]
    assert [one["name"] for one in described] == [one.name for one in TOPIC_SETTINGS]
    assert {one["name"]: one["value"] for one in described}["retention_ms"] == "7d"
    queue = {"topic": "-mails", "group": "mailer"}
    group = {"group": "billing", "topic": {"topic": "-mails"}}
    binding = {"exchange": "events", "binding": {"topic": "-mails", "routingKey": "a b"}}
    await api.produce("-mails", "1", "2")
    await apply(api, await plan(api, createQueueGroup=queue))
    await apply(api, await plan(api, declareExchange={"name": "events", "kind": "EXCHANGE_KIND_DIRECT"}))
    to_the_end = await plan(api, resetOffsets={**group, "latest": True})
    await api.produce("-mails", "3")
    await apply(api, to_the_end)
    assert [one["offset"] for one in (await api("Groups.FetchOffsets", group="billing"))["offsets"]] == ["2"]
    for first, meanwhile in [
        ({"deleteTopic": "-mails"}, {"alterTopic": {"name": "-mails", "settings": ["retention=8d"]}}),
        ({"deleteQueueGroup": queue}, {"alterQueueGroup": {**queue, "settings": ["paused=true"]}}),
        ({"resetOffsets": {**group, "earliest": True}}, {"resetOffsets": {**group, "shift": -1}}),
        ({"deleteConsumerGroup": {"group": "billing"}}, {"resetOffsets": {**group, "offset": 3}}),
        ({"deleteExchange": {"name": "events"}}, {"bind": binding}),
        ({"deleteExchange": {"name": "events"}}, {"unbind": binding}),
    ]:
        outdated = await plan(api, **first)
        await apply(api, await plan(api, **meanwhile))
        with pytest.raises(Refused, match="PLAN_OUTDATED"):
            await apply(api, outdated)
    described = (await api("Monitoring.DescribeSettings", ofQueueGroups=True, **queue))["settings"]
    assert QUEUE_GROUP_SETTINGS.parse(f"{one['name']}={one['value']}" for one in described)["paused"] is True
    assert await apply(api, await plan(api, purge=queue)) == "Purged 3 messages."
    for change in ({"closeBreaker": queue}, {"transferLeader": {"topic": "-mails", "toNodeId": 2}}, {"balance": {}}):
        await plan(api, **change)


async def test_cli_dry_run_can_be_applied_by_its_plan_id(
    cluster: LocalCluster, api: Api, raftmq_command: Command
) -> None:
    command = against(cluster.bootstrap, raftmq_command)
    await api.topic("mails", *"012")
    await api.park("mails", "mailer", "TEMPLATE", "")
    await api.park("mails", "mailer", "ADDRESS", "", 2)
    for words, outcome in {
        "queue drop mails mailer --reason ADDRESS": "Dropped 2 dead letters.",
        "queue redrive mails mailer --parked-after 1h": "Redrove 1 dead letter.",
        "group reset billing --topic mails --to 1h": "Reset the offsets.",
        "topic alter mails retention=7d": "Saved the settings.",
        "queue set mails mailer paused=true": "Paused mailer.",
    }.items():
        offered = re.search(r"'raftmq (apply \S+)'", (await command(*words.split(), "--dry-run")).err)
        assert offered is not None, words
        assert (await command(*offered[1].split())).out == f"{outcome}\n"

"""Updating definitions, through the command and through the Python client."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import raftmq
from raftmq.cli.exit_codes import ExitCode
from raftmq.definitions_file import load_definitions
from raftmq.errors import InvalidArgument, PreconditionFailed
from tests.cli.conftest import Command
from tests.integration.workload import until
from tests.rabbitmq.exports import policy, user
from tests.support.client.cluster import Cluster
from tests.support.errors import field

pytestmark = pytest.mark.extended

Write = Callable[..., str]


@pytest.fixture
def nodes() -> int:
    return 3


@pytest.fixture
def write(tmp_path: Path) -> Write:
    """Write the definitions file, and return its path."""

    def write(**sections: Any) -> str:
        (file := tmp_path / "definitions.yml").write_text(json.dumps(sections))
        return str(file)

    return write


def states(results: list[Any]) -> dict[str, str]:
    return {result.resource: result.state for result in results if result.state != "unchanged"}


async def test_update_previews_and_asks_before_it_changes_anything(client_command: Command, write: Write) -> None:
    jobs = {"partitions": 1, "replicas": 1, "queue_groups": {"workers": {"attempts_max": 3}}}
    file = write(topics={"jobs": jobs}, vhosts={"live": {"default_queue_type": "quorum"}})
    assert (await client_command("definitions", "apply", file, "--update")).code == ExitCode.OK, "nothing to ask"
    await client_command("produce", "jobs", stdin=b"1\n2\n")
    workers = {"attempts_max": 5, "dead_letter_topic": "failed"}
    jobs = {"partitions": 2, "replicas": 3, "settings": {"retention": "1h"}, "queue_groups": {"workers": workers}}
    write(topics={"jobs": jobs, "failed": None}, vhosts={"live": {"default_queue_type": "classic"}})

    unanswered = await client_command("definitions", "apply", file, "--update")
    assert unanswered.code == ExitCode.USAGE
    assert "up to 2 existing records" in " ".join(unanswered.err.split())
    preview = await client_command("definitions", "apply", file, "--update", "--dry-run", "--json")
    assert [row["state"] for row in preview.document] == ["unchanged", "outdated", "missing", "outdated", "outdated"]
    assert preview.code == ExitCode.OK

    done = await client_command("definitions", "apply", file, "--update", "--json", stdin=b"y\n")
    assert done.code == ExitCode.OK, done.err
    assert [row["state"] for row in done.document] == ["unchanged", "updated", "created", "updated", "updated"]

    async def agrees() -> bool:
        return (await client_command("definitions", "apply", file)).code == ExitCode.OK

    await until(agrees)  # Replicas are added in the background.


async def test_update_leaves_a_resource_alone_if_part_of_it_cannot_change(
    client_command: Command, write: Write
) -> None:
    def sections(*, is_new: bool) -> dict[str, Any]:
        group = {"ordered_by_key": is_new, "attempts_max": 3 + is_new}
        settings = {"retention": f"{1 + is_new}d"}
        return {
            "exchanges": {"events": {"type": "fanout" if is_new else "topic"}},
            "queues": {"mail": {"arguments": {"x-max-length": 1 + is_new}}},
            "topics": {
                "jobs": {"partitions": 2 - is_new, "settings": settings, "queue_groups": {"workers": group}},
                "audit": {"settings": settings},
            },
        }

    await client_command("definitions", "apply", write(**sections(is_new=False)))
    done = await client_command("definitions", "apply", write(**sections(is_new=True)), "--update", "--yes", "--json")
    assert (done.code, [row["state"] for row in done.document]) == (ExitCode.REFUSED, ["different"] * 4 + ["updated"])
    old = await client_command("definitions", "apply", write(**sections(is_new=False)), "--json")
    assert [row["state"] for row in old.document] == ["unchanged"] * 4 + ["different"]


async def test_client_deletes_messages_only_if_it_is_allowed_to(cluster: Cluster, write: Write) -> None:
    async with raftmq.connect(cluster.addresses) as client:
        apply = client.admin.apply_definitions
        await apply(load_definitions(write(topics={"jobs": {"partitions": 1}})))
        await client.send_once("jobs", [raftmq.NewRecord(b"1", id="1")])
        groups = {"late": {"start": "latest", "retention": "delete_on_ack"}}
        file = write(topics={"jobs": {"settings": {"retention": "1h"}, "queue_groups": groups}})
        with pytest.raises(PreconditionFailed, match="could delete messages"):
            await apply(load_definitions(file), update=True)
        results = await apply(load_definitions(file), update=True, allow_deletion=True)
        assert states(results) == {"topic jobs": "updated", "queue group late of topic jobs": "created"}
    with pytest.raises(InvalidArgument, check=field("file")):
        load_definitions(write(topic={}))


async def test_update_sets_only_the_passwords_and_policies_that_differ(cluster: Cluster, write: Write) -> None:
    async with raftmq.connect(cluster.addresses) as client:

        async def update(*users: dict[str, Any], length: int = 1) -> dict[str, str]:
            file = write(users=list(users), policies=[policy("short", "^jobs", {"max-length": length})])
            return states(await client.admin.apply_definitions(load_definitions(file), update=True))

        hashed, plain = user("ann", "first secret"), {"name": "bob", "password": "first secret"}
        assert set((await update(hashed, plain)).values()) == {"created"}
        assert await update(hashed, plain) == {}
        assert await update(plain | {"name": "ann"}) == {}, "the hash is that of this password"
        changed = await update(user("ann", "second secret"), plain | {"password": "second secret"}, length=2)
        assert changed == dict.fromkeys(["policy short in /", "user ann", "user bob"], "updated")
        assert await update(plain | {"name": "ann", "password": "second secret"}, length=2) == {}

        await client.users.add("admin", "the operator's secret")
        with pytest.raises(PreconditionFailed, match="already has other permissions"):
            await update(user("admin", "another secret"))

"""ACLs on the SQS listener of a secured node, whose users authenticate with client certificates."""

from __future__ import annotations

import json
import ssl
from pathlib import Path

import pytest

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.client import AccessRule
from raftmq.common.tls.certificate_authority import Authority
from raftmq.config import load
from raftmq.config.certificates import CertificateDirectory, make
from raftmq.protocols.sqs.stored_attributes import parse_label
from tests.common.tls.files import write_client
from tests.integration.clusters import end, free_ports
from tests.protocols.sqs.speaker import SqsJsonClient, arn, redrive, refused, sqs_json_client
from tests.support.integration.sqs import bodies, status_of, wait_for_value

pytestmark = pytest.mark.integration

CONFIG = """
cluster: closed
nodes: [{{id: 1, client_port: {}, peer_port: {}, http_port: {}, sqs_port: {}, data: n1}}]
tls:
permissions: {{administrators: [admin]}}
"""
RULES = [
    AccessRule("ann", "topic", "anns-*", allow=("create", "read", "write", "alter")),
    AccessRule("ann", "topic", "seen", allow=("describe",)),
    AccessRule("ann", "group", "sqs", allow=("read", "alter")),
]


def client_tls_context(folder: Path, user: str) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=folder / "certs" / "ca.pem")
    context.load_cert_chain(folder / "certs" / f"{user}.pem")
    return context


async def check_operations_need_the_grpc_permissions(ann: SqsJsonClient, admin: SqsJsonClient) -> None:
    for name in ("hidden", "seen"):
        await admin.send(await admin.create(name), "secret")
    await ann.create("anns-work", RedrivePolicy=redrive(await ann.create("anns-dead"), 1))
    await ann.create("seen")
    assert [url.rpartition("/")[2] for url in (await ann.ask("ListQueues"))["QueueUrls"]] == [
        "anns-dead", "anns-work", "seen",
    ]  # fmt: skip
    for asked in (ann.receive("hidden"), ann.send("hidden", "x"), ann.ask("ListQueueTags", "hidden")):
        assert await refused(asked) == "QueueDoesNotExist"
    for asked in (
        ann.receive("seen"), ann.send("seen", "x"), ann.ask("TagQueue", "seen", Tags={"a": "b"}), ann.create("new"),
        ann.ask("SetQueueAttributes", "seen", Attributes={"VisibilityTimeout": "1"}),
        ann.ask("PurgeQueue", "anns-work"),
        ann.ask("DeleteQueue", "anns-work"), ann.create("anns-trick", RedrivePolicy=redrive("seen", 1)),
        ann.ask("SetQueueAttributes", "anns-work", Attributes={"MessageRetentionPeriod": "60"}),
        ann.ask("StartMessageMoveTask", SourceArn=arn("anns-dead"), DestinationArn=arn("seen")),
    ):  # fmt: skip
        assert await refused(asked) == "AccessDenied"


async def check_move_tasks_run_as_their_creator(
    ann: SqsJsonClient, admin: SqsJsonClient, client: raftmq.Client
) -> None:
    await ann.send("anns-dead", "mine")
    await ann.ask("StartMessageMoveTask", SourceArn=arn("anns-dead"), DestinationArn=arn("anns-work"))
    await wait_for_value(status_of, ann, "anns-dead", value="COMPLETED")
    [moved] = await ann.receive("anns-work")
    assert (moved["Body"], moved["Attributes"]["SenderId"]) == ("mine", "ann")

    async with client.producer("anns-dead") as producer:
        await producer.send(b"smuggled", headers=[("raftmq-dead-letter-topic", b"seen")])
    await ann.ask("StartMessageMoveTask", SourceArn=arn("anns-dead"))
    await wait_for_value(status_of, ann, "anns-dead", value="FAILED")
    assert "CouldNotDetermineMessageSource" in (await ann.task("anns-dead"))["FailureReason"]

    await admin.ask(
        "SetQueueAttributes", "seen", Attributes={"RedrivePolicy": redrive(await ann.create("anns-bin"), 1)}
    )
    await admin.hide("seen", (await admin.receive("seen"))[0], 0)
    assert await admin.receive("seen") == [], "this receive makes it a dead letter"
    [dead] = await ann.receive("anns-bin", wait=20)
    assert (dead["Attributes"]["DeadLetterQueueSourceArn"], dead["Attributes"]["SenderId"]) == (arn("seen"), "admin")
    await ann.hide("anns-bin", dead, 0)
    await ann.ask("StartMessageMoveTask", SourceArn=arn("anns-bin"))
    await wait_for_value(status_of, ann, "anns-bin", value="FAILED")
    assert "may not write" in (await ann.task("anns-bin"))["FailureReason"]
    await admin.ask("StartMessageMoveTask", SourceArn=arn("anns-bin"))
    await wait_for_value(status_of, ann, "anns-bin", value="COMPLETED")

    label = parse_label((await client.admin.describe_topic("anns-dead")).sqs_settings)
    forged = label.moves[0].model_copy(update={"id": "forged", "status": "RUNNING", "user": "admin", "seal": "ä"})
    await client.admin.alter_topic("anns-dead", sqs_settings=label.model_copy(update={"moves": (forged,)}).text)
    await wait_for_value(status_of, ann, "anns-dead", value="FAILED")
    assert "no valid signature" in (await ann.task("anns-dead"))["FailureReason"]


async def check_sender_id_cannot_be_forged(ann: SqsJsonClient, client: raftmq.Client) -> None:
    async with client.producer(await ann.create("anns-claims")) as producer:
        await producer.send(b"refund", headers=[("sqs:sender", b"admin")])
    [claimed] = await ann.receive("anns-claims")
    assert claimed["Attributes"]["SenderId"] == "000000000000"


async def test_sqs_operations_enforce_acls_and_are_audited(tmp_path: Path) -> None:
    file = tmp_path / "cluster.yml"
    certificates = tmp_path / "certs"
    file.write_text(CONFIG.format(*free_ports(4)))
    config = load(file)
    assert config.tls is not None
    make(CertificateDirectory(config, config.tls))
    write_client(certificates / "ann.pem", Authority.load(certificates / "ca.pem", certificates / "ca.key"), "ann")
    cluster = LocalCluster(config, config_file=file)
    try:
        await cluster.start_all()
        await cluster.wait_ready()
        async with (
            raftmq.connect(cluster.bootstrap, tls=certificates / "admin.pem") as client,
            raftmq.connect(cluster.bootstrap, tls=certificates / "ann.pem") as anns_client,
            sqs_json_client(cluster, tls=client_tls_context(tmp_path, "ann")) as ann,
            sqs_json_client(cluster, tls=client_tls_context(tmp_path, "admin")) as admin,
        ):
            await client.admin.add_rules(RULES)
            await check_operations_need_the_grpc_permissions(ann, admin)
            await check_move_tasks_run_as_their_creator(ann, admin, anns_client)
            await check_sender_id_cannot_be_forged(ann, anns_client)
            await client.admin.remove_rules(RULES[-1:])
            for asked in (ann.ask("PurgeQueue", "anns-work"), ann.attributes("anns-work")):
                assert await refused(asked) == "AccessDenied", "a hidden group does not hide its queue"
            assert bodies(await admin.receive("seen")) == ["secret"]
        await cluster.stop_all()
    finally:
        await end(cluster)
    lines = map(json.loads, (tmp_path / "n1" / "audit.jsonl").read_text().splitlines())
    noted = {(line["method"], line["resources"][0], line["outcome"]) for line in lines if line["caller"] == "ann"}
    assert noted >= {
        ("Admin.CreateTopic", "topic anns-work", "OK"),
        ("Admin.AlterTopic", "topic seen", "PERMISSION_DENIED"),
        ("Admin.DeleteTopic", "topic anns-work", "PERMISSION_DENIED"),
    }

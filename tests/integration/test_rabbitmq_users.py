"""Users and permissions that were imported from RabbitMQ, on a real node that enforces ACLs."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.config import load
from tests.integration.clusters import end, free_ports
from tests.protocols.amqp.client import dialled, rejection
from tests.rabbitmq.exports import exchange, permission, queue, user
from tests.support.cli.subprocesses import run

pytestmark = [pytest.mark.integration, pytest.mark.slow]

CONFIGURATION = """
cluster: imported
tls:
permissions: {{administrators: [admin]}}
limits: {{free_space_bytes: 0}}
nodes:
  - {{id: 1, host: 127.0.0.1, client_port: {}, peer_port: {}, http_port: {}, data: n1,
     listeners: {{apps: {{amqp_port: {}, tls: false, allow_plain_text_passwords: true}}}}}}
"""
EXPORT = {
    "users": [user("ann", "a"), user("bob", "b", "md5"), user("eve", "e", "plain"), user("admin", "weak")],
    "permissions": [
        permission("ann", "/"), permission("admin", "/"), permission("eve", "live"),
        permission("bob", "live", r"^bob\..*", r"^bob\..*", r"^(bob\..*|events)$"),
    ],
    "queues": [queue("orders"), queue("orders", vhost="live")],
    "exchanges": [exchange("events", "fanout") | {"vhost": "live"}],
}  # fmt: skip


async def test_users_imported_from_rabbitmq_keep_their_passwords_and_permissions(tmp_path: Path) -> None:
    *_, port = ports = free_ports(4)
    (file := tmp_path / "cluster.yml").write_text(CONFIGURATION.format(*ports))
    (tmp_path / "export.json").write_text(json.dumps(EXPORT))
    await run(tmp_path, "certs", "create")
    cluster = LocalCluster(load(file), config_file=file)
    try:
        await cluster.start_all()
        await cluster.wait_ready()
        report = json.loads(await run(tmp_path, "rabbitmq", "import", "export.json", "--json"))
        assert [one["names"] for one in report["left_out"] if one["what"] == "users"] == [["admin"]]
        again = json.loads(await run(tmp_path, "rabbitmq", "import", "export.json", "--json"))
        assert (report["made"]["users"], again["present"]["users"], sum(again["made"].values())) == (3, 3, 0)
        for login, code in ((("ann", "a"), 530), (("bob", "wrong"), 403), (("admin", "weak"), 403)):
            async with dialled(port) as client:
                assert (await rejection(client.open(*login, vhost="live"))).code == code
        async with dialled(port) as ann, dialled(port) as bob, dialled(port) as eve:
            await ann.open("ann", "a")
            await bob.open("bob", "b", vhost="live")
            await eve.open("eve", "e", vhost="live")
            await bob.declare("bob.inbox")
            await bob.bind("bob.inbox", "events")
            await eve.publish("", b"news", exchange="events")
            await ann.publish("orders", b"for /")
            assert (await bob.drain("bob.inbox"), await eve.drain("orders")) == ([b"news"], [])
            await rejection(bob.get("orders"))
            await rejection(bob.bind("orders", "events"))
            await rejection(bob.publish("bob.inbox", b"needs amq.default"))
            async with raftmq.connect(cluster.bootstrap, tls=tmp_path / "certs" / "admin.pem") as admin:
                rules = (await admin.admin.list_rules("eve")).rules
                await admin.admin.remove_rules(rules)
            assert (await rejection(eve.delivery())).code == 320
    finally:
        await end(cluster)

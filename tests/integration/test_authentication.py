"""Authentication on real nodes with ACLs enabled. All tests share one cluster, which is set up and queried by commands
in its folder."""

from __future__ import annotations

import asyncio
import base64
import json
import ssl
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, nullcontext, suppress
from functools import partial
from typing import Any

import aiohttp
import grpc
import jwt
import pytest
from botocore.exceptions import ClientError
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    NewTopic,
    ResourcePatternType,
    ResourceType,
    ScramCredentialInfo,
    ScramMechanism,
    UserScramCredentialDeletion,
    UserScramCredentialUpsertion,
)
from pamqp.commands import Connection, Queue
from yarl import URL

import raftmq
from raftmq.cli.command_runner import TLS_VARIABLE
from raftmq.cli.commands.bench.connection import open_channels
from raftmq.client.admin.access_rules import AccessRule
from raftmq.client.net.login import read_password
from raftmq.common.tls.pem import blocks
from raftmq.errors import PermissionDenied, Unauthenticated
from raftmq.v1 import access_pb2, access_pb2_grpc
from tests.protocols.amqp import client as amqp
from tests.protocols.sqs.amazon import Amazon, queue_arn, refused
from tests.support.integration.kafka import configure_group, settle, share_consumer
from tests.support.integration.logins import ISSUER_KEY, PASSWORD, Home, home

__all__ = ["home"]  # fixtures

pytestmark = pytest.mark.integration


def basic(name: str, password: str) -> str:
    return "Basic " + base64.b64encode(f"{name}:{password}".encode()).decode()


def test_cli_authenticates_with_a_certificate_or_a_password_file(home: Home) -> None:
    assert home.done("whoami") == "admin\n"
    assert json.loads(home.done("user", "list", "--json")) == [{"user": "billing", "role": "user"}]
    (home.folder / "password").write_text(f"{PASSWORD}\n")
    as_billing = {"RAFTMQ_USER": "billing", "RAFTMQ_PASSWORD_FILE": "password"}
    assert json.loads(home.done("whoami", "--json", **as_billing)) == {"user": "billing"}
    # What is missing is a permission, and no login.
    refused = home.run("user", "delete", "billing", **as_billing)
    assert (refused.returncode, "PERMISSION_DENIED" in refused.stderr) == (4, True)
    wrong = home.run("whoami", RAFTMQ_USER="billing", RAFTMQ_PASSWORD_FILE="cluster.yml")
    assert (wrong.returncode, "the name or the password is wrong" in wrong.stderr) == (4, True)


async def test_session_is_valid_on_all_nodes_until_the_password_changes(home: Home) -> None:
    async with raftmq.connect(home.addresses[0], tls=home.admin, user="billing", password=PASSWORD) as client:
        assert client._pool._session is not None
        session = client._pool._session.metadata
        assert [await _authenticated_user(home, address, session) for address in home.addresses] == ["billing"] * 3
        with pytest.raises(PermissionDenied):
            await client.users.add("other", PASSWORD)
        await client.users.set_password("billing", PASSWORD + "2")
    async with asyncio.timeout(30):
        for address in home.addresses:  # the old session ends there as soon as the node has heard of it
            with pytest.raises(Unauthenticated, match="the session has ended: its user has logged out"):
                await _call_until_rejected(home, address, session)
    async with raftmq.connect(home.addresses[1], tls=home.admin) as admin:
        await admin.users.set_password("billing", PASSWORD)


async def test_benchmark_grpc_channels_authenticate_with_the_client_certificate(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(TLS_VARIABLE, str(home.admin))
    async with open_channels(home.addresses) as channels:
        for channel in channels.values():
            answer = await access_pb2_grpc.AccessStub(channel).WhoAmI(access_pb2.WhoAmIRequest(), timeout=30)
            assert answer.user == "admin"


async def _authenticated_user(home: Home, address: str, metadata: Any) -> str:
    """Return the user that a node authenticates for a plain gRPC stub with this metadata."""
    key, certificate, *authorities = (pem for _, pem in blocks(home.admin.read_bytes()))
    credentials = grpc.ssl_channel_credentials(b"".join(authorities), key, certificate)
    async with grpc.aio.secure_channel(address, credentials) as channel:
        try:
            answer = await access_pb2_grpc.AccessStub(channel).WhoAmI(access_pb2.WhoAmIRequest(), metadata=metadata)
        except grpc.aio.AioRpcError as error:
            raise Unauthenticated(error.details() or "") from None
        return str(answer.user)


async def _call_until_rejected(home: Home, address: str, metadata: Any) -> None:
    while await _authenticated_user(home, address, metadata):
        pass


async def test_grpc_calls_authenticate_with_basic_auth_metadata(home: Home) -> None:
    for address in home.addresses:
        assert await _authenticated_user(home, address, (("authorization", basic("billing", PASSWORD)),)) == "billing"
        with pytest.raises(Unauthenticated, match="the name or the password is wrong"):
            await _authenticated_user(home, address, (("authorization", basic("billing", "wrong")),))


async def test_external_jwt_authenticates_unless_it_has_expired(home: Home) -> None:
    claims = {"iss": "test", "aud": "raftmq", "sub": "robot", "exp": int(time.time()) + 60}
    tokens = iter(
        [
            jwt.encode(claims | {"exp": 1}, jwt.Key.load(ISSUER_KEY, "ES256")),
            jwt.encode(claims, jwt.Key.load(ISSUER_KEY, "ES256")),
        ]
    )
    async with raftmq.connect(home.addresses[0], tls=home.admin, token=lambda: next(tokens)) as client:
        assert await client.users.who_am_i() == "robot"
    with pytest.raises(Unauthenticated, match="the token has expired"):
        async with raftmq.connect(
            home.addresses[0], tls=home.admin, token=jwt.encode(claims | {"exp": 1}, jwt.Key.load(ISSUER_KEY, "ES256"))
        ):
            pass


async def test_password_rotation_causes_no_errors_in_running_clients(home: Home) -> None:
    """No program sees an error, whether the cluster or the password file changes first."""
    topic = "long-run"
    file = home.folder / "shop.txt"
    programs = [partial(_produce, stream=False), partial(_produce, stream=True), _consume, _share, _work]
    steps = [0] * len(programs)

    def client() -> raftmq.Client:
        return raftmq.connect(
            home.addresses[0], tls=home.folder / "certs" / "ca.pem", user="shop", password=lambda: read_password(file)
        )

    async def run(number: int, using: raftmq.Client) -> None:
        async for _ in programs[number](using, topic):
            steps[number] += 1

    async def go_on() -> None:
        before = list(steps)
        while not all(now > then + 1 for now, then in zip(steps, before, strict=True)):
            await asyncio.sleep(0.01)
            for program in running:
                assert not program.done(), program.result()

    async with AsyncExitStack() as clients, asyncio.timeout(200):
        admin = await clients.enter_async_context(raftmq.connect(home.addresses[0], tls=home.admin))
        await admin.admin.create_topic(topic, partitions=1)
        await admin.admin.grant_role("shop", "consumer", topics=[topic], groups=["readers", "workers"])
        await admin.admin.grant_role("shop", "producer", topics=[topic])
        await admin.users.add("shop", PASSWORD)
        file.write_text(PASSWORD)
        shops = [await clients.enter_async_context(client()) for _ in programs]
        sessions = [shop._pool._session for shop in shops if shop._pool._session]
        running = [asyncio.create_task(run(number, shop)) for number, shop in enumerate(shops)]
        try:
            for password, is_file_first in (("another password", True), ("a third password", False)):
                await go_on()
                shown = [session.metadata for session in sessions]
                if is_file_first:
                    file.write_text(password)
                await admin.users.set_password("shop", password)
                await asyncio.wait(running, timeout=0.1)  # some are refused now
                file.write_text(password)
                while any(session.metadata in shown for session in sessions):
                    await go_on()
            await go_on()
        finally:
            for program in running:
                program.cancel()
            await asyncio.wait(running)


async def _produce(client: raftmq.Client, topic: str, *, stream: bool) -> AsyncIterator[None]:
    async with client.producer(topic, stream=stream) as producer:
        while True:
            await producer.send(b"one more")
            yield


async def _consume(client: raftmq.Client, topic: str) -> AsyncIterator[None]:
    async with client.consumer(topic, start="latest") as consumer:
        async for _ in consumer:
            yield


async def _share(client: raftmq.Client, topic: str) -> AsyncIterator[None]:
    async with client.group_consumer(topic, "readers", start="latest") as member:
        async for _ in member:
            await member.commit()
            yield


async def _work(client: raftmq.Client, topic: str) -> AsyncIterator[None]:
    async with client.queue(topic, "workers") as worker:
        async for received in worker:
            await received.ack()
            yield


def test_metrics_require_permission_to_describe_the_cluster(home: Home) -> None:
    home.done("user", "add", "nosy", text=f"{PASSWORD}\n")
    assert home.page("/readyz") == (200, "ok\n")
    assert home.page("/metrics")[0] == 401
    assert home.page("/metrics", basic("billing", "wrong")) == (401, "the name or the password is wrong\n")
    assert home.page("/metrics", basic("nosy", PASSWORD)) == (403, "nosy may not describe the cluster\n")
    status, page = home.page("/metrics", basic("billing", PASSWORD))
    assert (status, "raftmq_node_ready 1.0" in page) == (200, True)
    assert home.page("/readyz", basic("billing", PASSWORD))[1] != "ok\n"


def test_readyz_shows_details_only_to_a_caller_that_presents_this_nodes_own_tls_certificate(home: Home) -> None:
    """'raftmq up' uses the node's own certificate. Another node's certificate gets only the anonymous response."""
    assert "[+] cluster: formed" in home.page("/readyz", certificate="node-1")[1]
    assert home.page("/readyz", certificate="node-2") == (200, "ok\n")


@pytest.mark.parametrize("mechanism", ["SCRAM-SHA-256", "SCRAM-SHA-512", "PLAIN"])
def test_kafka_clients_authenticate_with_sasl_and_are_limited_by_acls(home: Home, mechanism: str) -> None:
    topic = f"kafka-{mechanism.lower()}"
    home.done("topic", "create", topic)
    home.done("acl", "allow", "billing", "write", "--topic", topic)
    settings = {
        "bootstrap.servers": f"localhost:{home.config.nodes[0].kafka_port}",
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": str(home.folder / "certs" / "ca.pem"),
        "sasl.mechanism": mechanism,
        "sasl.username": "billing",
        "sasl.password": PASSWORD,
    }
    delivery_errors: list[Any] = []
    producer = Producer(settings | {"message.timeout.ms": 60_000})
    producer.produce(topic, b"allowed", on_delivery=lambda error, _: delivery_errors.append(error))
    producer.flush(60)
    assert delivery_errors == [None]
    admin = AdminClient(settings)
    with pytest.raises(KafkaException, match="billing may not create topic 'forbidden'"):
        admin.create_topics([NewTopic("forbidden", 1, 3)])["forbidden"].result(60)
    consumer = Consumer(settings | {"group.id": "forbidden"})
    consumer.subscribe([topic])
    try:
        refused = consumer.poll(60)
        assert refused is not None
        assert refused.error().code() == KafkaError.GROUP_AUTHORIZATION_FAILED
    finally:
        consumer.close()
    wrong: list[KafkaError] = []
    outsider = AdminClient(settings | {"sasl.password": "wrong", "error_cb": wrong.append})
    outsider.poll(10)
    assert KafkaError._AUTHENTICATION in {error.code() for error in wrong}


def test_a_share_consumer_needs_only_to_read_its_group_and_topic(home: Home) -> None:
    home.done("topic", "create", "shared")
    home.done("produce", "shared", text="a job\n")
    home.done("acl", "allow", "billing", "read", "--topic", "shared")
    home.done("acl", "allow", "billing", "read", "--group", "sharers")
    billing = _kafka(home, 0, "PLAIN", {"sasl.username": "billing", "sasl.password": PASSWORD})
    earliest = {"share.auto.offset.reset": "earliest"}
    with pytest.raises(
        KafkaException, check=lambda error: error.args[0].code() == KafkaError.GROUP_AUTHORIZATION_FAILED
    ):
        configure_group(billing, "sharers", earliest)
    certificate = dict.fromkeys(("ssl.certificate.location", "ssl.key.location"), str(home.admin))
    configure_group({**billing, "security.protocol": "SSL", **certificate}, "sharers", earliest)
    with share_consumer(billing, "sharers", "shared") as consumer:
        assert [record.value() for record in settle(consumer, 1)] == [b"a job"]


async def test_amqp_clients_authenticate_and_are_limited_by_acls(home: Home) -> None:
    port = home.config.nodes[0].amqp_port
    certificates = home.folder / "certs"
    trusted, certified = (ssl.create_default_context(cafile=certificates / "ca.pem") for _ in range(2))
    certified.load_cert_chain(home.admin)
    rules = [
        AccessRule("rabbit", "topic", "mine.*", allow=("create", "read", "write")),
        AccessRule("rabbit", "group", "amqp", allow=("read",)),
    ]
    async with AsyncExitStack() as stack:
        admin = await stack.enter_async_context(raftmq.connect(home.addresses[0], tls=home.admin))
        await admin.users.add("rabbit", PASSWORD)
        await admin.admin.add_rules(rules)
        outsider, user, other = [
            await stack.enter_async_context(amqp.dialled(port, one)) for one in (trusted, trusted, certified)
        ]
        assert (await amqp.rejection(outsider.open("guest", "guest"))).code == 403
        await user.open("rabbit", PASSWORD)
        await other.open("", "", "EXTERNAL")
        await other.declare("theirs")
        generated = (await other.declare()).queue
        await user.declare("mine.work")
        await user.publish("mine.work", b"allowed", user_id="rabbit")
        await user.declare(lasts=False, exclusive=True)  # a queue for replies takes no rule
        for call in (
            user.declare("theirs"), user.declare("new", lasts=False), user.publish("theirs", b""), user.get("theirs"),
            user.publish("mine.work", b"", headers={"CC": ["theirs"]}), user.bind("mine.work", "amq.topic", "#"),
            user.publish("", b"", exchange="amq.fanout"), user.call(Queue.Purge(queue="mine.work")),
            user.declare("mine.trick", x_dead_letter_exchange="", x_dead_letter_routing_key="theirs"),
            user.declare("mine.trick", x_dead_letter_exchange=""),
            # A generated name opens a transient queue only: a durable one is a topic, whose name can be listed.
            user.declare(), user.get(generated), user.publish(generated, b""), user.call(Queue.Delete(queue=generated)),
        ):  # fmt: skip
            assert (await amqp.rejection(call)).code in (403, 404)
        assert (await amqp.rejection(user.declare("mine.expiring", x_expires=60_000))).code == 403
        await admin.admin.add_rules([AccessRule("rabbit", "topic", "mine.work", allow=("delete",))])
        assert "may not alter group" in (await amqp.rejection(user.call(Queue.Purge(queue="mine.work")))).text
        assert (await other.count("theirs"), await other.count("mine.work")) == (0, 1)
        await user.consume("mine.work")
        assert (await user.delivery()).properties.user_id == "rabbit"
        await admin.admin.remove_rules(rules[1:])
        assert (await amqp.rejection(user.delivery())).code in (403, 404)
        binding = [AccessRule("rabbit", "exchange", "amq.fanout", allow=("alter", "create"))]
        await admin.admin.add_rules(binding)
        listener = await stack.enter_async_context(amqp.dialled(port, trusted))
        await listener.open("rabbit", PASSWORD)
        await listener.bind(private := (await listener.declare(lasts=False, exclusive=True)).queue, "amq.fanout", "")
        await listener.consume(private)
        await admin.admin.remove_rules(binding)
        assert "may no longer bind" in (await amqp.rejection(listener.delivery())).text
        slow = await stack.enter_async_context(amqp.dialled(port, trusted))
        tune = await slow.authenticate("rabbit", PASSWORD)
        await admin.users.delete("rabbit")
        assert "the user was deleted" in (await amqp.rejection(user.delivery())).text
        slow.send(Connection.TuneOk(tune.channel_max, tune.frame_max, 0), 0)
        slow.send(Connection.Open("/"), 0)
        assert (await amqp.rejection(slow.expect(Connection.OpenOk))).code == 320, "it was deleted during the handshake"
    lines = map(json.loads, (home.config.nodes[0].data / "audit.jsonl").read_text().splitlines())
    noted = {(line["method"], line["resources"][0], line["outcome"]) for line in lines if line["caller"] == "rabbit"}
    assert {
        ("Admin.CreateTopic", "topic mine.work", "OK"),
        ("Admin.CreateTopic", "topic new", "PERMISSION_DENIED"),
    } <= noted


async def test_sqs_and_sns_clients_authenticate_with_access_keys_and_are_limited_by_acls(home: Home) -> None:
    printed = dict(line.split("=") for line in home.done("user", "add-key", "amazon").splitlines())
    key_id = printed["AWS_ACCESS_KEY_ID"]
    secret = printed["AWS_SECRET_ACCESS_KEY"]
    port = home.config.nodes[1].sqs_port
    roots = home.folder / "certs" / "ca.pem"
    rules = [
        AccessRule("amazon", "topic", "ours-*", allow=("read",)),
        AccessRule("amazon", "group", "sqs", allow=("read",)),
        AccessRule("amazon", "exchange", "ours", allow=("write",)),
    ]
    async with AsyncExitStack() as stack:
        admin = await stack.enter_async_context(raftmq.connect(home.addresses[0], tls=home.admin))
        await admin.admin.add_rules(rules)
        second = await admin.users.add_key("amazon")
        own = await admin.users.add_key("admin")
        user, later, boss, wrong, outsider = (
            stack.enter_context(Amazon(port, key, roots))
            for key in (
                (key_id, secret), (second.key_id, second.secret), (own.key_id, own.secret), (key_id, second.secret),
                ("any", "thing"),
            )
        )  # fmt: skip
        ours = await boss.topic("ours")
        theirs = await boss.topic("theirs")
        subscription = await boss.subscribed(ours, "ours-work", RawMessageDelivery="true")
        assert await user.topic("ours") == ours
        await user.publish(TopicArn=ours, Message="signed")
        address = user.sns.generate_presigned_url("publish", {"TopicArn": ours, "Message": "pre signed"}, 60, "GET")
        async with aiohttp.request(
            "GET", URL(address, encoded=True), ssl=ssl.create_default_context(cafile=roots)
        ) as http_response:
            assert http_response.status == 200, await http_response.text()
        assert await user.bodies("ours-work") == ["signed", "pre signed"]
        assert (await user.list_topics())["Topics"] == [{"TopicArn": ours}]
        for call, code in [
            (wrong.list_queues(), "SignatureDoesNotMatch"), (outsider.list_topics(), "InvalidClientTokenId"),
            (user.send_message(QueueUrl="ours-work", MessageBody="x"), "AccessDenied"),
            (user.publish(TopicArn=theirs, Message="x"), "NotFound"), (user.topic("new"), "AuthorizationError"),
            (user.unsubscribe(SubscriptionArn=subscription), "AuthorizationError"),
            (user.untag_resource(ResourceArn=ours, TagKeys=["a"]), "AuthorizationError"),
            (user.subscribe(TopicArn=ours, Protocol="sqs", Endpoint=queue_arn("ours-2")), "AuthorizationError"),
        ]:  # fmt: skip
            assert (await refused(call)).startswith(f"{code}:")
        poll = asyncio.create_task(refused(user.receive_message(QueueUrl="ours-work", WaitTimeSeconds=20)))
        assert secret not in (listed := await asyncio.to_thread(home.done, "user", "keys", "amazon", "--json"))
        assert [(one["key_id"], one["seed"]) for one in json.loads(listed)] == [(key_id, 1), (second.key_id, 1)]
        await asyncio.to_thread(home.done, "user", "withdraw-key", key_id)
        assert (await poll).startswith("InvalidClientTokenId")
        await later.list_queues()
        for name in ("amazon", "admin"):
            await admin.users.delete(name)
        await amqp.until(lambda: _is_refused(later))
    _assert_no_secrets_on_disk(home, secret, second.secret)
    lines = [
        json.loads(line) for node in home.config.nodes for line in (node.data / "audit.jsonl").read_text().splitlines()
    ]
    assert {
        ("admin", "Access.CreateAccessKey", f"access key {key_id}"),
        ("admin", "Access.DeleteAccessKey", f"access key {key_id}"),
        ("anonymous", "Access.Login", "user amazon"),
        ("amazon", "Exchanges.DeclareExchange", "exchange new"),
    } <= {(line["caller"], line["method"], name) for line in lines for name in line["resources"]}


async def _is_refused(amazon: Amazon) -> bool:
    try:
        await amazon.list_queues()
    except ClientError as error:
        return bool(error.response["Error"]["Code"] == "InvalidClientTokenId")
    return False


def _assert_no_secrets_on_disk(home: Home, *secrets: str) -> None:
    """Check that no file of a node, including its log, has the secrets or the seed."""
    seed = (home.folder / "certs" / "access.seed").read_text().strip()
    hidden = (*map(str.encode, (*secrets, seed)), bytes.fromhex(seed))
    files = [file for file in home.folder.rglob("*") if file.is_file() and file.name != "access.seed"]
    assert {file.name for file in files} >= {"audit.jsonl", "CURRENT"}
    for file in files:
        with suppress(FileNotFoundError):
            content = file.read_bytes()
            assert not any(one in content for one in hidden), file


async def test_console_session_enforces_acls_and_origin_and_ends_at_logout(home: Home) -> None:
    """A browser logs in once and has only its user's permissions. Cross-origin requests are rejected."""
    ca = home.folder / "certs" / "ca.pem"
    trusted = ssl.create_default_context(cafile=ca)
    port = home.config.node(1).http_bind.port
    jar = aiohttp.CookieJar(unsafe=True)
    async with aiohttp.ClientSession(
        f"https://localhost:{port}", connector=aiohttp.TCPConnector(ssl=trusted), cookie_jar=jar
    ) as browser:

        async def status(path: str, body: object, **headers: str) -> int:
            async with browser.post(path, json=body, headers=headers) as answer:
                return answer.status

        async with browser.get("/api/session") as answer:
            assert (await answer.json())["needsLogin"]
        assert await status("/api/Monitoring/GetOverview", {}) == 401
        assert await status("/api/login", {"user": "billing", "password": "wrong"}) == 401
        assert (
            await status("/api/login", {"user": "billing", "password": PASSWORD}, Origin="https://evil.example") == 403
        )
        async with browser.post("/api/login", json={"user": "billing", "password": PASSWORD}) as answer:
            assert answer.status == 200
            cookie = answer.headers["Set-Cookie"]
        assert all(word in cookie for word in ("HttpOnly", "SameSite=Strict", "Secure", "__Host-"))
        assert await status("/api/Monitoring/GetOverview", {}) == 200
        assert await status("/api/Cluster/DrainNode", {"nodeId": 2, "validateOnly": True}) == 403
        assert await status("/api/Monitoring/GetOverview", {}, Origin="https://evil.example") == 403
        # Whoever has copied the session can do no more than its user, and not stay.
        session = (("authorization", f"Bearer {cookie.partition('=')[2].partition(';')[0]}"),)
        async with raftmq.connect(home.addresses[1], tls=ca, token=session[0][1].removeprefix("Bearer ")) as thief:
            assert await thief.users.who_am_i() == "billing"
            with pytest.raises(Unauthenticated, match="changing a password requires the old one"):
                await thief.users.set_password("billing", "stolen password")
        # A browser goes on sending a password that it was once asked for.
        assert await status("/api/Monitoring/GetOverview", {}, Authorization=basic("billing", "old password")) == 200
        assert await status("/api/logout", {}) == 200
        assert await status("/api/Monitoring/GetOverview", {}) == 401
        async with asyncio.timeout(30):
            for address in home.addresses:
                with pytest.raises(Unauthenticated, match="the session has ended: its user has logged out"):
                    await _call_until_rejected(home, address, session)
        # A cookie that counts no more does not lock out: the browser is asked to sign in, and forgets it.
        async with browser.get("/api/session", headers={"Cookie": cookie.partition(";")[0]}) as answer:
            assert (await answer.json())["needsLogin"]
            assert "Max-Age=0" in answer.headers["Set-Cookie"]


def _kafka(home: Home, node: int, mechanism: str, settings: dict[str, Any]) -> dict[str, Any]:
    return {
        "bootstrap.servers": f"localhost:{home.config.nodes[node].kafka_port}",
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": str(home.folder / "certs" / "ca.pem"),
        "sasl.mechanism": mechanism,
        **settings,
    }


def _token(user: str, lifetime_s: int = 600, groups: Sequence[str] = ()) -> str:
    claims = {"iss": "test", "aud": "raftmq", "sub": user, "exp": int(time.time()) + lifetime_s, "groups": groups}
    return jwt.encode(claims, jwt.Key.load(ISSUER_KEY, "ES256"))


def _with_token(
    home: Home, user: str, lifetime_s: int = 600, groups: Sequence[str] = (), **settings: Any
) -> dict[str, Any]:
    token = _token(user, lifetime_s, groups)
    return _kafka(home, 0, "OAUTHBEARER", {"oauth_cb": lambda _: (token, time.time() + 600), **settings})


def _first_error(settings: dict[str, Any], topic: str) -> Any:
    """Produce one record, and return its delivery error or the first error of the connection."""
    errors: list[Any] = []
    producer = Producer(settings | {"error_cb": errors.append})
    producer.produce(topic, b"record", on_delivery=lambda error, _: errors.append(error))
    while not errors:
        producer.poll(0.1)
    producer.purge()
    producer.close()
    return errors[0] and errors[0].code()


def test_kafkas_admin_client_manages_users_and_acls_with_a_token(home: Home) -> None:
    home.done("topic", "create", "ledger.eu")
    admin = AdminClient(_with_token(home, "admin"))
    admin.poll(0)

    def results(futures: dict[Any, Any]) -> list[Any]:
        return [future.result(60) for future in futures.values()]

    credential = ScramCredentialInfo(ScramMechanism.SCRAM_SHA_512, 8_192)
    results(admin.alter_user_scram_credentials([UserScramCredentialUpsertion("clerk", credential, PASSWORD.encode())]))
    (described,) = results(admin.describe_user_scram_credentials(["clerk"]))
    assert [(one.mechanism, one.iterations) for one in described.scram_credential_infos] == [
        (ScramMechanism.SCRAM_SHA_512, 8_192)
    ]

    ledger = (ResourceType.TOPIC, "ledger.", ResourcePatternType.PREFIXED)

    def binding(host: str) -> AclBinding:
        return AclBinding(*ledger, "User:clerk", host, AclOperation.WRITE, AclPermissionType.ALLOW)

    with pytest.raises(KafkaException, match="the host must be"):
        results(admin.create_acls([binding("10.0.0.1")]))
    subject = AclBinding(*ledger, "User:CN=clerk,O=x", "*", AclOperation.WRITE, AclPermissionType.DENY)
    with pytest.raises(KafkaException, match="common name, not its whole subject"):
        results(admin.create_acls([subject]))
    assert home.run("acl", "deny", "admin", "write", "--topic", "ledger.eu").returncode == 2
    results(admin.create_acls([binding("*")]))
    anything = (ResourceType.ANY, None, ResourcePatternType.ANY)
    of_clerk = AclBindingFilter(*anything, "User:clerk", None, AclOperation.ANY, AclPermissionType.ANY)
    assert admin.describe_acls(of_clerk).result(60) == [binding("*")]
    as_clerk = {"sasl.username": "clerk", "sasl.password": PASSWORD}
    for mechanism in ("SCRAM-SHA-512", "PLAIN"):
        assert _first_error(_kafka(home, 1, mechanism, as_clerk), "ledger.eu") is None
    clerk = AdminClient(_kafka(home, 1, "PLAIN", as_clerk))
    with pytest.raises(KafkaException, match="CLUSTER_AUTHORIZATION_FAILED"):
        results(clerk.delete_acls([of_clerk]))
    with pytest.raises(KafkaException, match="CLUSTER_AUTHORIZATION_FAILED"):
        results(clerk.alter_user_scram_credentials([UserScramCredentialUpsertion("admin", credential, b"taken over")]))

    assert results(admin.delete_acls([of_clerk])) == [[binding("*")]]
    assert admin.describe_acls(of_clerk).result(60) == []
    results(admin.alter_user_scram_credentials([UserScramCredentialDeletion("clerk", ScramMechanism.SCRAM_SHA_512)]))
    assert _first_error(_kafka(home, 2, "SCRAM-SHA-512", as_clerk), "ledger.eu") == KafkaError._AUTHENTICATION


async def test_the_groups_of_a_token_give_the_same_roles_in_every_protocol(home: Home) -> None:
    async with raftmq.connect(home.addresses[0], tls=home.admin) as admin:
        await admin.admin.create_topic("receipts")
        await admin.admin.grant_role("till", "consumer", topics=["receipts"])
    for groups, is_allowed in ((["tills", *(f"{number:036}" for number in range(600))], True), (["others"], False)):
        token = _token("till", groups=groups)
        async with raftmq.connect(home.addresses[0], tls=home.admin, token=token) as client:
            with nullcontext() if is_allowed else pytest.raises(PermissionDenied):
                async with client.producer("receipts") as producer:
                    await producer.send(b"record")
        error = await asyncio.to_thread(_first_error, _with_token(home, "till", groups=groups), "receipts")
        assert error == (None if is_allowed else KafkaError.TOPIC_AUTHORIZATION_FAILED)
        assert home.page("/metrics", f"Bearer {token}")[0] == (200 if is_allowed else 403)


def test_kafka_client_with_an_expired_token_fails_authentication(home: Home) -> None:
    assert _first_error(_with_token(home, "admin", lifetime_s=-600), "any") == KafkaError._AUTHENTICATION

"""Tests handlers' verdicts, the hook around them, a member's `run`, and `serve`."""

from __future__ import annotations

import asyncio
import signal
import sys
import threading
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from math import inf

import grpc
import pytest

import raftmq
from raftmq import DeadLetter, NewRecord, QueueSettings, Retry, errors
from raftmq.client.consuming import record_loop
from raftmq.client.handling import jobs
from raftmq.common import rpc_methods
from tests.client.conftest import QUICK
from tests.support.client.cluster import Fault
from tests.support.client.either_client import block, done, on_client
from tests.support.client.leases import until
from tests.support.errors import field

pytestmark = pytest.mark.extended
both_clients = pytest.mark.parametrize("kind", ["asyncio", "blocking"])
both_handlers = pytest.mark.parametrize("as_handler", ["plain", "async"], indirect=True)
HOUR = timedelta(hours=1)


@dataclass
class Order:
    number: int


@pytest.fixture
def as_handler(request):
    def in_task(function):
        async def handle(message):
            function(message)

        return handle

    return in_task if request.param == "async" else lambda function: function


@pytest.fixture(autouse=True)
async def orders(client, monkeypatch):
    """Fill the topic "orders" with the values 0, 1 and 2."""
    monkeypatch.setattr(record_loop, "BACKOFF_FIRST_S", 0.001)
    monkeypatch.setattr(jobs, "RETRY_S", 0.001)
    await client.admin.create_topic("orders", partitions=1, queue_groups={"q": QueueSettings(backoff_first_ms=1)})
    await client.send_once("orders", [NewRecord(str(number)) for number in range(3)], message_id="m")


def event_for(kind):
    return threading.Event() if kind == "blocking" else asyncio.Event()


async def finished(client):
    """Return how many messages the queue "q" has acknowledged, and the offset that the group "g" has committed."""
    _, [counts] = await client.queues.describe_group("orders", "q")
    return counts.acked, (await client.groups.committed("g"))["orders", 0].offset


@both_clients
@both_handlers
async def test_worker_obeys_verdicts_and_its_hook_cannot_suppress_an_error(cluster, client, kind, as_handler):
    outcomes = []

    @contextmanager
    def observe(message, group):
        try:
            yield
            outcomes.append((group, message.offset, "handled"))
        except Exception as error:  # noqa: BLE001
            outcomes.append((group, message.offset, type(error).__name__))

    def handle(message):
        if message.offset == 0:
            raise ExceptionGroup("tasks", [DeadLetter("fraud")])
        if message.attempt == 1:
            raise Retry("later", delay_ms=timedelta(milliseconds=7)) if message.offset == 1 else KeyError()

    async def program(client):
        async with block(client.queue("orders", "q")) as worker:
            await done(worker.run(as_handler(handle), around=observe, until="empty"))

    await on_client(kind, cluster, program)
    expected = [(0, "ExceptionGroup"), (1, "Retry"), (1, "handled"), (2, "KeyError"), (2, "handled")]
    assert sorted(outcomes) == [("q", *outcome) for outcome in expected]
    [dead], _ = await client.queues.peek("orders", "q", 0)
    assert (dead.offset, dead.reason) == (0, "fraud")
    assert sorted(request.delay.ToMilliseconds() for request in cluster.requests(rpc_methods.RETRY)) == [0, 7]


async def test_deliberate_retry_is_logged_with_its_delay_and_is_no_warning(client, caplog):
    caplog.set_level("INFO", "raftmq")
    async with client.queue("orders", "q") as worker, client.consumer("orders", group="g") as member:
        for reader in (worker, member):
            retries = [Retry("busy", delay_ms=7)]

            def handle(_message, retries=retries):
                if retries:
                    raise retries.pop()

            await reader.run(handle, until="empty")
    logged = [(record.levelname, record.message) for record in caplog.records if "busy" in record.message]
    assert [(level, text.endswith("is retried after 0.007 s: busy")) for level, text in logged] == [("INFO", True)] * 2


async def test_hook_runs_on_the_thread_of_a_handler_and_nowhere_else(client):
    hooked, handled = [], []

    @contextmanager
    def observe(_message, _group):
        hooked.append(threading.current_thread())
        yield

    await client.send_once("orders", [NewRecord(Order(3), id="parses")])
    await client.serve(
        client.queue("orders", "q", value=Order).handled_by(lambda _: handled.append(threading.current_thread())),
        raftmq.every(1, dict),
        around=observe,
        stop=asyncio.Event(),
        until="empty",
    )
    assert (hooked, len(handled)) == (handled, 1)


async def test_hook_is_entered_once_for_a_plain_handler_that_returns_an_awaitable(client):
    steps = []

    @contextmanager
    def observe(_message, _group):
        steps.append("enter")
        yield
        steps.append("leave")

    async def work():
        steps.append("work")

    async with client.queue("orders", "q") as worker, client.consumer("orders", group="g") as member:
        for reader in (worker, member):
            await reader.run(lambda _: work(), around=observe, until="empty")
    assert steps == ["enter", "work", "leave"] * 6


@both_clients
@both_handlers
async def test_member_retries_a_record_in_order_and_commits_all_that_it_has_handled(cluster, client, kind, as_handler):
    seen = []

    def handle(record):
        seen.append(record.offset)
        if len(seen) in (2, 3, 5):
            raise [StopIteration, asyncio.CancelledError, None, Retry][len(seen) - 2]

    async def program(client):
        async with block(client.consumer("orders", group="g")) as member:
            await done(member.run(as_handler(handle), until="empty"))

    await on_client(kind, cluster, program)
    assert seen == [0, 1, 1, 1, 2, 2]
    assert await finished(client) == (0, 3)


async def test_partition_that_waits_for_a_retry_neither_holds_up_the_others_nor_is_committed(cluster, client):
    cluster.create("more")
    stop = asyncio.Event()

    async def handle(record):
        if record.topic == "more":
            stop.set()
        elif record.offset == 1:
            await client.send_once("more", [NewRecord("", id="m")])
            raise Retry(delay_ms=HOUR)

    async with client.consumer(["orders", "more"], group="g") as member:
        await member.run(handle, stop=stop)
    committed = await client.groups.committed("g")
    assert {key: one.offset for key, one in committed.items()} == {("orders", 0): 1, ("more", 0): 1}


@pytest.mark.parametrize("in_transaction", [False, True])
async def test_member_copies_dead_letters_as_they_are_stored(cluster, client, in_transaction):
    values = [b'{"number": 1, "unknown": 1}', b"junk", b'{"number": 2}']
    for topic in ("typed", "failed"):
        cluster.create(topic)
    await client.send_once("typed", [NewRecord(value, "k") for value in values], message_id="m")

    def check(record):
        if record.value.number == 1:
            raise DeadLetter("fraud")

    async def check_in_transaction(record):
        async with client.transaction(consumer=member):
            check(record)

    async with client.consumer("typed", group="g", value=Order) as member:
        await member.run(check_in_transaction if in_transaction else check, dead_letter_topic="failed", until="empty")
    async with client.consumer("failed", start=0, until="high_watermark") as reader:
        copies = [(copy.value, dict(copy.headers)["raftmq-dead-letter-reason"]) async for copy in reader]
    assert copies == [(values[0], b"fraud"), (values[1], b"not a valid Order")]
    assert (await client.groups.committed("g"))["typed", 0].offset == 3


@pytest.mark.parametrize("options", [{}, {"value": int}, {"value": Order}])
async def test_member_keeps_a_dead_letter_that_its_topic_has_removed_meanwhile(cluster, client, options):
    (failed,) = cluster.create("failed")

    async def handle(_record):
        cluster.topics["orders"][0].trim(3)
        raise DeadLetter("fraud")

    async with client.consumer("orders", group="g", **options) as member:
        await member.run(handle, dead_letter_topic="failed", until="empty")
    assert failed.values() == [b"0", b"1", b"2"]


async def test_member_without_a_dead_letter_topic_stops_at_the_record_however_often_it_runs(client):
    async with client.consumer("orders", group="g", value=Order) as member:
        for _ in range(2):
            with pytest.raises(raftmq.InvalidValue, check=lambda error: "orders/0@0" in error.__notes__[0]):
                await member.run(lambda record: record.value)
    assert await finished(client) == (0, 0)


async def test_cancelled_run_leaves_its_record_to_the_next_run(client):
    seen = []

    async def handle(record):
        seen.append(record.offset)
        if len(seen) == 2:
            running.cancel()
            await asyncio.Event().wait()

    async with client.consumer("orders", group="g") as member:
        running = asyncio.create_task(member.run(handle))
        await asyncio.wait({running})
        await member.run(handle, until="empty")
    assert seen == [0, 1, 1, 2]


async def test_thread_of_a_cancelled_run_takes_no_record_of_the_next_run(client):
    abandoned, current = [], []
    may_return = threading.Event()

    def hang(record):
        abandoned.append((record.offset, threading.current_thread()))
        may_return.wait()

    async def handle(record):
        current.append(record.offset)
        member._may_take_until = inf  # the turn does not end, however slow the machine is
        may_return.set()
        await asyncio.to_thread(abandoned[0][1].join)

    async with client.consumer("orders", group="g") as member:
        running = asyncio.create_task(member.run(hang))
        await until(lambda: abandoned)
        running.cancel()
        await asyncio.wait({running})
        await member.run(handle, until="empty")
    assert (len(abandoned), current) == (1, [0, 1, 2])


@both_clients
async def test_service_runs_until_no_job_has_work_left(cluster, client, kind):
    cluster.create("mails")
    outbox = []
    mails = []

    async def program(client):
        def relay():
            return client.send_once("mails", [NewRecord(value, id=value.decode()) for value in list(outbox)])

        await done(
            client.serve(
                client.queue("mails", "q").handled_by(lambda message: mails.append(message.value)),
                raftmq.every(timedelta(milliseconds=5), relay),
                client.consumer("orders", group="g").handled_by(lambda record: outbox.append(record.value)),
                stop=event_for(kind),
                until="empty",
            )
        )

    await on_client(kind, cluster, program)
    assert mails == [b"0", b"1", b"2"]
    assert await finished(client) == (0, 3)


@pytest.mark.parametrize("is_plain", [False, True])
async def test_service_gives_up_on_handlers_that_hang_and_keeps_the_finished_work(client, is_plain):
    stop = asyncio.Event()
    hanging = []
    end_of_test = threading.Event()

    def on_thread(message):
        if message.offset == 1:
            hanging.append(message)
            end_of_test.wait()

    async def in_task(message):
        if message.offset == 1:
            hanging.append(message)
            await asyncio.Event().wait()

    handle = on_thread if is_plain else in_task
    await client.queues.alter_group("orders", "q", attempts_max=1)
    worker = client.queue("orders", "q")
    member = client.consumer("orders", group="g", session_timeout_ms=HOUR)
    serving = asyncio.create_task(
        client.serve(worker.handled_by(handle), member.handled_by(handle), stop=stop, grace_ms=10 * HOUR)
    )
    try:
        await until(lambda: len(hanging) == 2)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("raftmq.client.handling.service.HANDLER_SHARE", 0)
            stop.set()
            await serving
    finally:
        end_of_test.set()
    assert await finished(client) == (1, 1)
    async with client.queue("orders", "q") as successor, await anext(successor) as message:
        assert (message.offset, message.attempt, message.failures) == (1, 2, 0)


async def test_service_that_cannot_close_within_its_grace_period_raises(cluster, client):
    stop = asyncio.Event()

    async def handle(_record):
        cluster.script("CommitOffsets", *[Fault(gate=asyncio.Event())] * 100)
        stop.set()

    with pytest.raises(errors.DeadlineExceeded, match="grace period"):
        await client.serve(client.consumer("orders", group="g").handled_by(handle), stop=stop, grace_ms=50)


@pytest.mark.parametrize("error", [SystemExit(3), DeadLetter("no topic for it")])
async def test_error_of_one_job_stops_the_others_gracefully(client, error):
    has_begun = asyncio.Event()
    stop = asyncio.Event()

    async def fail(_record):
        await has_begun.wait()
        raise error

    async def work(_message):
        has_begun.set()
        await stop.wait()

    with pytest.raises(type(error)):
        await client.serve(
            client.queue("orders", "q").handled_by(work),
            client.consumer("orders", group="g").handled_by(fail),
            stop=stop,
        )
    assert await finished(client) == (1, 0)


async def test_service_ends_if_a_record_of_a_member_has_failed(cluster, client):
    cluster.create("bills")
    cluster.reject("bills", *[errors.NotEnoughReplicas("one is missing")] * 100_000)
    producer = await client.producer("bills", delivery_timeout_ms=1).__aenter__()

    async def relay(record):
        await producer.enqueue(record.value)

    member = client.consumer("orders", group="g", commit_interval_ms=1)
    with pytest.raises(errors.DeadlineExceeded):
        await client.serve(member.handled_by(relay), stop=asyncio.Event())
    assert await finished(client) == (0, 0)
    producer.clear_failures()


async def test_service_waits_for_the_cluster_and_repeats_a_function_that_fails(cluster, client):
    cluster.script("GetMetadata", *[Fault(bare=grpc.StatusCode.UNAVAILABLE)] * 20)
    failures = [KeyError()]

    def flaky():
        if failures:
            raise failures.pop()

    async with raftmq.connect(cluster.addresses, lazy=True, retry=QUICK) as late:
        await late.serve(
            late.queue("orders", "q").handled_by(id),
            late.consumer("orders", group="g").handled_by(id),
            raftmq.every(1, flaky),
            stop=asyncio.Event(),
            until="empty",
        )
    assert await finished(client) == (3, 3)
    assert not failures


async def test_service_waits_for_a_topic_that_is_recreated_but_not_for_a_wrong_name(client, caplog):
    values = []
    stop = asyncio.Event()
    job = client.queue("orders", "q").handled_by(lambda message: values.append(message.value))
    serving = asyncio.create_task(client.serve(job, stop=stop))
    await until(lambda: len(values) == 3)
    await client.admin.delete_topic("orders")
    await until(lambda: "is waiting for the cluster: UnknownTopic" in caplog.text or serving.done())
    await client.admin.create_topic("orders", partitions=1)
    await client.send_once("orders", [NewRecord(b"new")], message_id="m")
    await until(lambda: b"new" in values or serving.done())
    stop.set()
    await serving
    assert values[3:] == [b"new"]
    with pytest.raises(errors.UnknownTopic):
        await client.serve(client.queue("odrers", "q").handled_by(id), stop=asyncio.Event())


async def test_acknowledgement_that_failed_long_ago_does_not_fail_the_end_of_the_service(cluster, client):
    stop = asyncio.Event()

    async def handle(message):
        if message.attempt == 1:
            await client.queues.settle("orders", "q", [message.token], "retry")

    worker = client.queue("orders", "q")
    await client.serve(worker.handled_by(handle), stop=stop, until="empty")
    assert cluster.count("Retry") == 3


async def test_job_is_named_after_the_function_inside_a_partial():
    assert repr(raftmq.every(1, partial(finished, "secret"))) == "<Job finished>"


@both_clients
@pytest.mark.parametrize("method", ["handled_by", "run"])
async def test_consumer_without_a_group_says_that_a_handler_needs_one(cluster, kind, method):
    async def program(client):
        with pytest.raises(errors.InvalidArgument, check=field("group")):
            getattr(client.consumer("orders", start="earliest"), method)(id)

    await on_client(kind, cluster, program)


async def test_arguments_that_would_fail_every_message_are_rejected(client):
    @asynccontextmanager
    async def asynchronous_hook(_message, _group):
        yield

    worker = client.queue("orders", "q")
    for arguments, name in (({"around": asynchronous_hook}, "around"), ({"until": "idle"}, "until")):
        with pytest.raises(errors.InvalidArgument, check=field(name)):
            await client.serve(worker.handled_by(id), stop=asyncio.Event(), **arguments)
    with pytest.raises(errors.InvalidArgument, check=field("jobs")):
        await client.serve(worker, stop=asyncio.Event())
    with pytest.raises(errors.InvalidArgument, check=field("commit")):
        client.consumer("orders", group="g", commit="before").handled_by(id)
    with pytest.raises(errors.InvalidArgument, check=field("delay_ms")):
        Retry(delay_ms=timedelta(days=31))


SERVICE = """
import asyncio, signal, sys, threading, raftmq

told = threading.Event()
threading.Thread(target=lambda: (sys.stdin.readline(), told.set()), daemon=True).start()

def handle(message):
    sys.stdout.write("begun\\n")
    sys.stdout.flush()
    told.wait()
    while signal.getsignal(signal.SIGINT) is not former:  # until the service has got the signal
        told.wait()

def jobs(client):
    global former
    former = signal.getsignal(signal.SIGINT)
    return client.queue("orders", "q").handled_by(handle), client.consumer("orders", group="g").handled_by(handle)

async def main():
    async with raftmq.connect(sys.argv[1]) as client:
        await client.serve(*jobs(client), grace_ms=3_600_000)

if sys.argv[2] == "asyncio":
    asyncio.run(main())
else:
    with raftmq.blocking.connect(sys.argv[1]) as client:
        client.serve(*jobs(client), grace_ms=3_600_000)
assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
"""


@both_clients
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_signal_lets_running_handlers_finish_and_repeats_nothing(cluster, client, kind, number):
    pipe = asyncio.subprocess.PIPE
    command = [sys.executable, "-W", "error", "-c", SERVICE, cluster.addresses, kind]
    service = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe)
    try:
        assert [await service.stdout.readline() for _ in range(2)] == [b"begun\n"] * 2
        service.send_signal(number)
        later, _ = await service.communicate(b"go on\n")
    finally:
        with suppress(ProcessLookupError):
            service.kill()
    assert service.returncode == 0
    assert sum(await finished(client)) == 2 + later.count(b"begun")


FORKING_SERVICE = """
import os, signal, sys, threading, raftmq

def terminate_a_child(message):
    read_end, write_end = os.pipe()
    if not (child := os.fork()):
        os.read(read_end, 1)
        os._exit(0)
    os.kill(child, signal.SIGTERM)
    os.write(write_end, b"x")
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    print(status, len(signal.pthread_sigmask(signal.SIG_BLOCK, [])))

with raftmq.blocking.connect(sys.argv[1]) as client:
    client.serve(client.queue("orders", "q").handled_by(terminate_a_child), until="empty")
"""


async def test_child_that_a_handler_forks_ends_on_sigterm(cluster):
    command = [sys.executable, "-c", FORKING_SERVICE, cluster.addresses]
    service = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    try:
        output, _ = await service.communicate()
    finally:
        with suppress(ProcessLookupError):
            service.kill()
    assert (service.returncode, output) == (0, b"%d 0\n" % -signal.SIGTERM * 3)

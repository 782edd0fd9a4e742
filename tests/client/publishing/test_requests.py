"""Tests the deadlines, ids and failures of requests."""

from __future__ import annotations

import asyncio
import threading
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass
from datetime import timedelta

import pytest

import raftmq
from raftmq import DeadLetter, NewRecord, Outcome, QueueSettings, RequestFailed, errors
from raftmq.client.handling.requests import DEADLINE, header
from raftmq.client.publishing import requester
from raftmq.client.queues.handler_loop import HandlerLoop
from raftmq.common import rpc_methods
from raftmq.core.records.batch import decode_records
from tests.support.client.blocking import program
from tests.support.client.cluster import Fault
from tests.support.client.leases import until
from tests.support.errors import field

pytestmark = pytest.mark.extended
HOUR = timedelta(hours=1)


@dataclass
class Charge:
    cents: int


@pytest.fixture(autouse=True)
async def charges(cluster, client):
    settings = QueueSettings(attempts_max=2, backoff_first_ms=1)
    await client.admin.create_topic("charges", partitions=1, queue_groups={"bank": settings})
    return cluster.topics["charges"][0]


@pytest.fixture
def handled():
    return []


@pytest.fixture
def double(handled):
    async def handle(message):
        handled.append(message.id)
        await message.reply(Charge(2 * message.value.cents))

    return handle


@asynccontextmanager
async def responding(client, handle, **options):
    stop = asyncio.Event()
    job = client.queue("charges", "bank", value=Charge, **options).handled_by(handle, concurrency=4)
    serving = asyncio.create_task(client.serve(job, stop=stop))
    try:
        yield
    finally:
        stop.set()
        await serving


async def ask(client, id="", cents=1, timeout_ms=HOUR):
    answer = await client.request(Charge(cents), topic="charges", id=id, reply=Charge, timeout_ms=timeout_ms)
    return answer.value.cents


async def abandon_request(client, charges, id):
    """Send a request, and stop waiting once it is stored."""
    end = charges.end
    asked = asyncio.create_task(ask(client, id))
    await until(lambda: charges.end > end)
    asked.cancel()
    await asyncio.wait({asked})


def outcome(expected):
    return lambda error: error.outcome is expected


def pass_deadline(client, monkeypatch):
    """Let two hours pass for `client`, but not for the nodes, which therefore still deliver what has expired."""
    time_ms = client.time_ms
    monkeypatch.setattr(client, "time_ms", lambda: time_ms() + 7_200_000)


async def test_reply_topic_is_created_and_comes_back_after_it_was_deleted(client, double):
    async with responding(client, double):
        assert await asyncio.gather(*(ask(client, cents=cents) for cents in (1, 2))) == [2, 4]
        assert (await client.admin.describe_topic("charges.replies")).retention_ms == 3_600_000
        await client.admin.delete_topic("charges.replies")
        await until(client._shared_requester._readers["charges.replies"]._task.done)
        assert await ask(client) == 2


async def test_blocking_client_asks_and_responds(cluster, client, double):
    def work(client):
        with client.requester() as own:
            first = own.request(Charge(1), topic="charges", reply=Charge, id="a")
        return first.value, client.request(Charge(9), topic="charges", id="a").value

    async with responding(client, double):
        assert await program(cluster, work) == (Charge(2), b'{"cents":2}')

    def respond(client):
        with client.queue("charges", "bank") as worker, next(worker) as message:
            message.reply(Charge(7))

    assert (await asyncio.gather(ask(client), program(cluster, respond)))[0] == 7


async def test_request_without_an_id_expires_at_the_broker_too(client, charges):
    await abandon_request(client, charges, "")
    async with client.consumer("charges", start=0) as consumer:
        deadline_ms = int(header(await anext(consumer), DEADLINE).split()[0])
    [stored] = charges.batches
    [record] = decode_records(stored.header, stored.records)
    assert record.expires_at_ms == deadline_ms


@pytest.mark.parametrize("id", ["", "a"])
async def test_request_past_its_deadline_is_not_handled(client, charges, double, handled, monkeypatch, id):
    await abandon_request(client, charges, id)
    pass_deadline(client, monkeypatch)
    async with client.queue("charges", "bank", value=Charge) as worker:
        await worker.run(double, until="empty")
    assert handled == []


async def test_record_that_only_copies_the_headers_of_a_request_does_not_expire(cluster, client):
    cluster.create("audit")
    await client.send_once("audit", [NewRecord("copy", headers={DEADLINE: "1 charges"}, id="a")])
    async with client.queue("audit", "g") as worker, await anext(worker) as message:
        assert message.value == b"copy"


async def test_repeats_from_other_processes_get_the_first_reply(cluster, client, double, handled):
    async with responding(client, double):
        assert await asyncio.gather(ask(client, "a"), ask(client, "a")) == [2, 2]
    async with raftmq.connect(cluster.addresses) as successor:
        assert await ask(successor, "a", cents=5) == 2
    assert handled == ["a"]


async def test_repeats_get_the_first_reply_after_partitions_were_added(cluster, client, double, handled):
    async with responding(client, double):
        for partitions, cents in ((8, 1), (9, 5), (10, 7)):
            assert [await ask(client, id, cents) for id in "abcd"] == [2] * 4
            cluster.alter("charges", partitions=partitions)
    assert handled == list("abcd")


async def test_repeat_joins_a_handler_that_runs_past_the_deadline(cluster, client, charges, double, monkeypatch):
    begun = []
    may_finish = asyncio.Event()

    async def slowly(message):
        begun.append(message.id)
        await may_finish.wait()
        await double(message)

    async with responding(client, slowly):
        await abandon_request(client, charges, "a")
        await until(lambda: begun)
        pass_deadline(client, monkeypatch)
        lookups = cluster.count("ListOffsets")
        repeat = asyncio.create_task(ask(client, "a"))
        await cluster.called("ListOffsets", lookups + 1)
        may_finish.set()
        assert await repeat == 2
    assert (begun, charges.end) == (["a"], 1)


@pytest.mark.parametrize("expiries_before_the_repeat", [0, 1, 2])
async def test_repeat_of_an_expired_request_is_handled_once(
    cluster, client, charges, double, handled, monkeypatch, expiries_before_the_repeat
):
    for _ in range(max(1, expiries_before_the_repeat)):
        await abandon_request(client, charges, "a")
        pass_deadline(client, monkeypatch)
        if expiries_before_the_repeat:
            async with client.queue("charges", "bank", value=Charge) as worker:
                await worker.run(double, until="empty")
    repeats = asyncio.gather(ask(client, "a"), ask(client, "a"))
    async with responding(client, double):
        assert await repeats == [2, 2]
    assert await ask(client, "a") == 2
    assert handled == ["a"]


async def test_expired_request_stays_in_the_queue_until_its_caller_can_know(
    cluster, client, charges, double, monkeypatch
):
    await abandon_request(client, charges, "a")
    pass_deadline(client, monkeypatch)
    with monkeypatch.context() as patch:
        patch.setattr("raftmq.client.handling.requests.STATUS_TIMEOUT_MS", 1)
        cluster.script("Produce", *[Fault(refuse=errors.NoLeader("election"))] * 100_000)
        async with responding(client, double):
            await cluster.called("Release", 1)
    cluster.forget_script("Produce")
    async with responding(client, double):
        assert await ask(client, "a") == 2


@pytest.mark.parametrize(
    ("raised", "text", "expected"),
    [
        ([DeadLetter("stolen card")], "^stolen card$", Outcome.NOT_APPLIED),
        ([KeyError("x"), KeyError("x")], "KeyError: 'x'", Outcome.UNKNOWN),
        ([KeyError("x"), DeadLetter("stolen card")], "^stolen card$", Outcome.UNKNOWN),
        ([raftmq.InvalidValue("not a valid Receipt")], "not a valid Receipt", Outcome.UNKNOWN),
    ],
)
async def test_dead_letter_reaches_the_caller_and_its_repeats(client, handled, raised, text, expected):
    async def fail(message):
        handled.append(message.id)
        raise raised[message.attempt - 1]

    async with responding(client, fail):
        for _ in range(2):
            with pytest.raises(RequestFailed, match=text, check=outcome(expected)):
                await ask(client, "a")
        with pytest.raises(RequestFailed, match="not a valid Charge", check=outcome(Outcome.NOT_APPLIED)):
            await client.request("junk", topic="charges", timeout_ms=HOUR)
    assert len(handled) == len(raised)


async def test_rejection_proves_nothing_after_a_delivery_that_has_left_no_status(client, charges):
    await abandon_request(client, charges, "a")
    async with client.queue("charges", "bank") as worker:
        await (await anext(worker)).release()
        await (await anext(worker)).park("stolen card")
    with pytest.raises(RequestFailed, match="stolen card", check=outcome(Outcome.UNKNOWN)):
        await ask(client, "a")


async def test_repeat_is_handled_once_its_dead_letter_was_redriven(client, charges, double, handled, monkeypatch):
    await abandon_request(client, charges, "a")
    async with client.queue("charges", "bank", value=Charge) as worker:
        await (await anext(worker)).park("stolen card")
        pass_deadline(client, monkeypatch)
        await client.queues.redrive("charges", "bank")
        await worker.run(double, until="empty")
    async with responding(client, double):
        assert await ask(client, "a") == 2
    assert handled == ["a"]


async def test_worker_that_has_lost_its_lease_reports_no_rejection(client, charges, double):
    await abandon_request(client, charges, "a")
    async with client.queue("charges", "bank", prefetch=1) as worker:
        message = await anext(worker)
        await client.queues.settle("charges", "bank", [message.token], "release")
        with pytest.raises(errors.LeaseExpired):
            await message.park("stolen card")
    async with responding(client, double):
        assert await ask(client, "a") == 2


async def test_handler_past_its_time_limit_has_an_unknown_outcome_until_it_replies(cluster, client, monkeypatch):
    await client.queues.alter_group("charges", "bank", attempts_max=1)
    may_finish = threading.Event()
    loops = []
    run = HandlerLoop.run
    monkeypatch.setattr(HandlerLoop, "run", lambda loop: loops.append(loop) or run(loop))

    def overrun(message):
        may_finish.wait()
        asyncio.run_coroutine_threadsafe(message.reply(Charge(2)), loops[0]._loop).result()

    async with responding(client, overrun):
        try:
            asked = asyncio.create_task(ask(client, "a"))
            await until(lambda: loops and loops[0]._running)
            loops[0]._limit_ms = 1
            loops[0]._check_time_limits()
            with pytest.raises(RequestFailed, match="TimeoutError", check=outcome(Outcome.UNKNOWN)):
                await asked
        finally:
            may_finish.set()
    assert await ask(client, "a") == 2


async def test_only_a_repeat_learns_that_the_broker_has_dead_lettered_its_request(cluster, client, charges, clock):
    await client.queues.alter_group("charges", "bank", attempts_max=1)
    asked = asyncio.create_task(ask(client, "a"))
    await until(lambda: charges.end)
    cluster.call(rpc_methods.RECEIVE, topic="charges", group="bank", partition=0, lease={"seconds": 1})
    cluster.pass_time(3)
    with pytest.raises(RequestFailed, match="LEASE_EXPIRED", check=outcome(Outcome.UNKNOWN)):
        await ask(client, "a", timeout_ms=timedelta(minutes=2))
    clock.advance(3_600)
    with pytest.raises(errors.DeadlineExceeded):
        await asked


@pytest.mark.parametrize("is_answered_late", [False, True])
async def test_repeat_of_a_request_that_has_left_its_queue_fails_unless_a_reply_follows(
    client, charges, clock, monkeypatch, is_answered_late
):
    await abandon_request(client, charges, "a")
    await client.queues.purge("charges", "bank")
    waits = []
    next_reply = requester._Answers.next_reply
    monkeypatch.setattr(requester._Answers, "next_reply", lambda answers: waits.append(1) or next_reply(answers))
    repeat = asyncio.create_task(ask(client, "a"))
    await until(lambda: waits)
    if is_answered_late:
        async with client.consumer("charges", start=0) as consumer:
            await client.reply(await anext(consumer), Charge(2))
        assert await repeat == 2
    else:
        clock.advance(3_600)
        with pytest.raises(RequestFailed, match="left the queue bank"):
            await repeat
    assert charges.end == 1


async def test_timeout_names_the_error_of_a_responder_that_is_still_retrying(client, clock, monkeypatch):
    noted = []
    reply_in = requester._Answers.reply_in
    monkeypatch.setattr(requester._Answers, "reply_in", lambda *args: noted.append(reply_in(*args)))

    async def fail(_message):
        raise raftmq.Retry("the bank is closed", delay_ms=HOUR)

    async with responding(client, fail):
        asked = asyncio.create_task(ask(client))
        await until(lambda: noted)
    clock.advance(3_600)
    with pytest.raises(errors.DeadlineExceeded, match="failed with Retry: the bank is closed"):
        await asked


async def test_requester_that_sets_no_deadline_gets_no_status_records(cluster, client):
    (replies,) = cluster.create("replies")
    await client.send_once("charges", [NewRecord("junk", headers={"raftmq-reply-to": "replies"}, id="a")])
    async with client.queue("charges", "bank", value=Charge) as worker:
        await worker.run(id, until="empty")
    assert replies.end == 0


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
async def test_reply_of_a_plain_handler_is_sent_although_nothing_awaits_it(client):
    def handle(message):
        message.reply(Charge(3))

    async with responding(client, handle):
        assert await ask(client) == 3


@pytest.mark.parametrize("around", [None, lambda *_: nullcontext()])
@pytest.mark.parametrize("is_plain", [False, True])
async def test_handler_that_returns_its_answer_fails_the_request_once(client, charges, handled, is_plain, around):
    def on_thread(message):
        handled.append(message.id)
        return Charge(2)

    async def in_task(message):
        return on_thread(message)

    await abandon_request(client, charges, "a")
    async with client.queue("charges", "bank") as worker:
        await worker.run(on_thread if is_plain else in_task, around=around, until="empty")
    [dead], _ = await client.queues.peek("charges", "bank", 0)
    assert (dead.reason, handled) == ("no reply", ["a"])
    with pytest.raises(RequestFailed, match="a Charge instead of calling reply", check=outcome(Outcome.UNKNOWN)):
        await ask(client, "a")


async def test_request_without_an_id_may_be_answered_after_its_handler_has_returned(cluster, client, charges):
    later = []
    asked = asyncio.create_task(ask(client))
    await until(lambda: charges.end)
    async with client.queue("charges", "bank") as worker:
        await worker.run(lambda message: later.append(message) or later, until="empty")
    [status] = cluster.topics["charges.replies"][0].values()
    assert b"a list instead of calling reply" in status
    await client.reply(later[0], Charge(2))
    assert await asked == 2


async def test_handler_may_return_the_receipt_of_its_reply(cluster, client, charges):
    def respond(client):
        with client.queue("charges", "bank") as worker:
            worker.run(lambda message: client.reply(message, Charge(2)), until="empty")

    await abandon_request(client, charges, "a")
    await program(cluster, respond)
    assert cluster.topics["charges.replies"][0].values() == [b'{"cents":2}']


async def test_bad_requests_create_no_reply_topic(cluster, client):
    with pytest.raises(errors.UnknownTopic, match="'missing'"):
        await client.request("", topic="missing")
    with pytest.raises(errors.InvalidArgument, check=field("id")):
        await client.request("", exchange="events", id="a")
    assert [name for name in cluster.topics if name.endswith(".replies")] == []

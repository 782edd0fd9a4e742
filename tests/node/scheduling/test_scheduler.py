"""The scheduler runs on a real event loop here, with a clock that only the tests' work advances."""

from __future__ import annotations

import asyncio
import gc
import socket
import time
import weakref
from collections import Counter

import pytest

from raftmq.errors import Overloaded
from raftmq.node.broker.dispatch.overload import reject_if_overloaded
from raftmq.node.net.rejection_limit import RejectionLimit
from raftmq.node.scheduling.fair_queue import ALL_CREDIT_S, CREDIT_S, NEW_SHARE, FairQueue, Lane
from raftmq.node.scheduling.load_history import Client
from raftmq.node.scheduling.scheduler import (
    BUDGET_S,
    FREE_PASSES,
    LOAD_WINDOW_S,
    LOADED_FOR_S,
    LOADED_SHARE,
    Flow,
    Scheduler,
    WorkClass,
    add_wait_s,
    current_flow,
    pause,
)
from raftmq.node.scheduling.work_clock import thread_cpu_time_without_gc, track_gc_time

pytestmark = pytest.mark.extended

STEP_S = BUDGET_S / 10


class Node:
    def __init__(self) -> None:
        self.now_s = self.paused_s = 0.0
        self.scheduler = Scheduler(lambda: self.now_s + self.paused_s, lambda: self.now_s)
        self.scheduler.start()
        self.used: Counter[str] = Counter()
        self.tasks: list[asyncio.Task] = []

    def flow(self, user: str, connection: str = "") -> Flow:
        return Flow(self.scheduler, user, connection)

    def spend(self, name: str, steps: int = 1) -> None:
        self.now_s += steps * STEP_S
        self.used[name] += steps

    def keep_busy(self, flow: Flow, name: str, *, steps: int = 1, work_class: WorkClass = WorkClass.NEW) -> None:
        async def work() -> None:
            while True:
                self.spend(name, steps)
                await asyncio.sleep(0)

        self.tasks.append(asyncio.create_task(flow.task(work(), work_class)))

    async def run_for(self, seconds: float) -> None:
        until_s = self.now_s + seconds
        while self.now_s < until_s:  # noqa: ASYNC110  each pass of the loop advances the clock
            await asyncio.sleep(0)

    def share(self, name: str) -> float:
        return self.used[name] / self.used.total()


@pytest.fixture
async def node():
    node = Node()
    yield node
    for task in node.tasks:
        task.cancel()
    await asyncio.gather(*node.tasks, return_exceptions=True)


async def test_idle_cpu_scheduler_runs_a_submitted_callback_synchronously(node: Node) -> None:
    node.flow("ann").call(lambda: node.spend("ann"))
    assert node.used["ann"] == 1
    assert not node.scheduler.is_busy


async def test_cpu_scheduler_limits_its_work_per_event_loop_iteration_even_with_1000_busy_clients(node: Node) -> None:
    for number in range(1_000):
        node.keep_busy(node.flow(f"user-{number}"), "busy")
    for _ in range(200 * (1 + FREE_PASSES)):
        before_s = node.now_s
        await asyncio.sleep(0)
        assert node.now_s - before_s <= BUDGET_S + 2 * STEP_S
    assert node.used["busy"] > 1_000


@pytest.mark.parametrize(("connections", "tasks", "steps"), [(50, 1, 1), (1, 50, 1), (1, 10, 30)])
async def test_user_gains_no_extra_cpu_share_from_more_connections_more_tasks_or_slower_callbacks(
    node: Node, connections: int, tasks: int, steps: int
) -> None:
    for number in range(connections):
        flow = node.flow("greedy", str(number))
        for _ in range(tasks):
            node.keep_busy(flow, "greedy", steps=steps)
    modest = node.flow("modest")
    for _ in range(40):
        node.keep_busy(modest, "modest")
    await node.run_for(3)
    assert node.share("modest") == pytest.approx(0.5, abs=0.05)


async def test_connections_of_one_user_share_cpu_time_equally(node: Node) -> None:
    for name, tasks in (("first", 200), ("second", 20)):
        flow = node.flow("ann", name)
        for _ in range(tasks):
            node.keep_busy(flow, name)
    await node.run_for(3)
    assert node.share("second") == pytest.approx(0.5, abs=0.05)


async def test_scheduler_does_not_queue_a_quiet_client_behind_busy_ones(node: Node) -> None:
    for number in range(1_000):
        node.keep_busy(node.flow("busy", str(number)), "busy")
    await node.run_for(1)
    assert await wait_of_quiet_request(node, "quiet") <= 15 * BUDGET_S


async def wait_of_quiet_request(node, user, *, pause_s=0.0):
    """Return how long a request of five steps takes, whose first step is interrupted for `pause_s`."""

    async def request():
        node.paused_s += pause_s
        for _ in range(5):
            node.spend("quiet")
            await asyncio.sleep(0)

    began_s = node.now_s
    await asyncio.create_task(node.flow(user, "quiet").task(request()))
    return node.now_s - began_s


@pytest.mark.parametrize(("user", "users"), [("busy-0", 1), ("quiet", 200)])
@pytest.mark.parametrize("pause_s", [0, 0.1])
async def test_quiet_connection_is_not_queued_behind_busy_ones_even_after_a_pause_of_the_process(
    node, user, users, pause_s
):
    for number in range(200):
        node.keep_busy(node.flow(f"busy-{number % users}", str(number)), "busy")
    await node.run_for(200 * CREDIT_S * 3)
    assert await wait_of_quiet_request(node, user, pause_s=pause_s) <= 15 * BUDGET_S


def test_stream_of_new_connections_does_not_starve_an_old_one():
    queue = FairQueue()
    old = Lane()
    for _ in range(1_000):
        queue.add("ann", old, "old")
    served = Counter()
    for _ in range(2_000):
        if queue.size == len(old.steps):
            new = Lane()
            for _ in range(4):
                queue.add("ann", new, "new")
        lane, name = queue.take()
        queue.charge_step(lane, CREDIT_S / 5)
        served[name] += 1
    assert served["old"] >= served.total() / 4


@pytest.mark.parametrize("users", [1, 200])
@pytest.mark.parametrize("is_still_busy", [True, False])
def test_wave_of_connections_with_credit_holds_up_one_without_for_a_bounded_time(users, is_still_busy):
    queue = FairQueue()
    old = Lane()

    def serve():
        lane, name = queue.take()
        queue.charge_step(lane, STEP_S)
        return name

    for _ in range(200 + is_still_busy):
        queue.add("user-0", old, "old")
    for _ in range(200):
        serve()
    for number in range(200):
        lane = Lane()
        for _ in range(100):
            queue.add(f"user-{users > 1 and number + 1:d}", lane, "wave")
    queue.add("user-0", old, "old")
    assert len([*iter(serve, "old")]) * STEP_S <= 2 * 200 * STEP_S + ALL_CREDIT_S


def test_work_clock_does_not_count_garbage_collections():
    objects = [[] for _ in range(300_000)]
    cpu_s = time.thread_time()
    worked_s = thread_cpu_time_without_gc()
    gc.callbacks.append(track_gc_time)
    gc.collect()
    gc.callbacks.remove(track_gc_time)
    assert thread_cpu_time_without_gc() - worked_s < (time.thread_time() - cpu_s) / 2
    del objects


async def test_user_whose_steps_block_without_using_cpu_time_gets_no_larger_share(node):
    async def block():
        for _ in range(20):
            node.paused_s += STEP_S
            await asyncio.sleep(0)

    busy = node.flow("busy")
    blocking = node.flow("blocking")
    for _ in range(50):
        node.keep_busy(busy, "busy")
    await asyncio.gather(*(blocking.task(block()) for _ in range(50)))
    assert node.used["busy"] == pytest.approx(1_000, rel=0.1)


async def test_data_that_arrives_during_a_turn_is_handled_in_the_next_one(node):
    ours, theirs = socket.socketpair()
    reader, writer = await asyncio.open_connection(sock=ours)
    node.keep_busy(node.flow("busy"), "busy", steps=25)  # each step takes a whole turn
    await node.run_for(0.1)

    async def exchange():
        for _ in range(20):
            theirs.send(b"x")
            await reader.readexactly(1)

    before = node.used["busy"]
    with theirs:
        await asyncio.create_task(node.flow("quiet").task(exchange()))
    writer.close()
    assert (node.used["busy"] - before) / 25 <= 23


async def test_requests_that_arrive_together_and_fit_the_budget_never_wait(node: Node) -> None:
    flow = node.flow("ann")
    for group in range(1, 20):
        for _ in range(7):
            flow.call(lambda: node.spend("ann"))
        assert node.used["ann"] == 7 * group
        await asyncio.sleep(0)


async def test_scheduler_prefers_acks_without_starving_new_work(node: Node) -> None:
    for _ in range(50):
        node.keep_busy(node.flow("ann"), "acknowledgements", work_class=WorkClass.RELEASING)
        node.keep_busy(node.flow("ann"), "new")
    await node.run_for(2)
    assert NEW_SHARE <= node.share("new") <= 2 * NEW_SHARE


async def test_timeout_is_extended_by_pauses_and_by_the_waits_of_its_own_user_only(node: Node) -> None:
    node.scheduler.paused_s = lambda _: 2.0
    flow = node.flow("ann")
    for _ in range(1_000):
        node.keep_busy(flow, "ann")
    await node.run_for(2)
    assert node.scheduler.timeout_extension_s(5, "bob") == 2
    assert node.scheduler.timeout_extension_s(5, "ann") == pytest.approx(2 + 1_000 * STEP_S, abs=0.05)
    now_s = asyncio.get_running_loop().time()
    assert node.flow("bob").time_left_s(3, now_s - 3) > 0
    assert node.flow("bob").time_left_s(3, now_s - 5) == 0


async def test_urgent_work_gets_its_user_no_larger_share(node: Node) -> None:
    for _ in range(50):
        node.keep_busy(node.flow("ann"), "ann", work_class=WorkClass.RELEASING)
        node.keep_busy(node.flow("bob"), "bob")
    await node.run_for(2)
    assert node.share("bob") == pytest.approx(0.5, abs=0.05)


async def test_scheduler_runs_a_connections_steps_in_order(node: Node) -> None:
    flow = node.flow("ann")
    seen = []

    def step(number: int) -> None:
        node.spend("ann")
        seen.append(number)

    for number in range(100):
        flow.call(lambda number=number: step(number))
        if number % 30 == 0:
            await asyncio.sleep(0)
    await node.run_for((99.5 - len(seen)) * STEP_S)
    assert seen == list(range(100))


async def test_child_task_is_charged_to_the_same_client_as_its_parent_by_the_cpu_scheduler(node: Node) -> None:
    async def child() -> Flow | None:
        return current_flow()

    async def parent() -> Flow | None:
        return await asyncio.create_task(child())

    flow = node.flow("ann")
    assert await flow.run(parent()) is flow
    assert await parent() is None


async def test_scheduler_does_not_run_the_queued_work_of_cancelled_tasks(node: Node) -> None:
    flow = node.flow("gone")
    for _ in range(100):
        node.keep_busy(flow, "gone")
    await node.run_for(0.1)
    before = node.used["gone"]
    for task in node.tasks:
        task.cancel()
    await asyncio.wait(node.tasks)
    assert node.used["gone"] == before
    assert all(task.cancelled() for task in node.tasks)


async def test_cooperative_pause_yields_to_the_event_loop_only_when_the_time_slice_is_used_up(node: Node) -> None:
    async def work() -> None:
        for _ in range(100):
            node.spend("ann")
            await pause()

    task = asyncio.create_task(node.flow("ann").task(work()))
    passes = 0
    while not task.done():
        await asyncio.sleep(0)
        passes += 1
    assert 9 <= passes / (1 + FREE_PASSES) <= 13


@pytest.mark.parametrize("error", [ConnectionResetError, asyncio.CancelledError])
async def test_task_that_fails_in_its_turn_frees_its_variables_without_a_garbage_collection(node: Node, error) -> None:
    """A response whose client has gone is no longer reserved, so it must not stay in memory."""

    class Response:
        pass

    async def send(response):
        responses.add(response)
        node.spend("ann", 20)
        await pause()
        raise error

    responses = weakref.WeakSet()
    gc.disable()
    try:
        task = asyncio.create_task(node.flow("ann").task(send(Response())))
        await asyncio.wait([task])
        assert len(responses) == 1
        assert task.cancelled() or isinstance(task.exception(), error)
        del task
        await asyncio.sleep(0)
        assert not responses
    finally:
        gc.enable()


async def test_cpu_scheduler_reports_a_callbacks_exception_and_keeps_running(node: Node) -> None:
    errors = []
    flow = node.flow("ann")
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context["exception"]))
    flow.defer(lambda: 1 / 0)
    flow.defer(lambda: node.spend("ann"))
    await node.run_for(STEP_S)
    assert [type(error) for error in errors] == [ZeroDivisionError]


async def test_cpu_scheduler_rejects_only_the_flooding_client_and_reports_it_as_the_top_cpu_user(
    node: Node,
) -> None:
    async def request(user: str) -> None:
        reject_if_overloaded(RejectionLimit(10**6))
        node.spend(user, 10)

    flood = node.flow("flood", "grpc 10.0.0.1:5")
    flooding = [asyncio.create_task(flood.task(request("flood"))) for _ in range(400)]
    await node.run_for(0.9)
    await asyncio.create_task(node.flow("quiet").task(request("quiet")))
    results = await asyncio.gather(*flooding, return_exceptions=True)
    assert results[:150] == [None] * 150
    assert all(isinstance(result, Overloaded) and result.retry_after_ms >= 1_000 for result in results[250:])
    used_s = node.scheduler.history.cpu_s_by_client(node.now_s)
    assert max(used_s, key=used_s.get) == Client("flood", "grpc 10.0.0.1:5")


@pytest.mark.parametrize("is_loaded", [True, False])
async def test_call_that_was_held_behind_its_connections_calls_is_rejected_and_reported_only_on_a_loaded_node(
    node: Node, monkeypatch, is_loaded
) -> None:
    async def request() -> None:
        add_wait_s(2)
        reject_if_overloaded(RejectionLimit(10**6))

    monkeypatch.setattr(Scheduler, "was_loaded", is_loaded)
    (result,) = await asyncio.gather(node.flow("ann").task(request()), return_exceptions=True)
    assert isinstance(result, Overloaded) is is_loaded
    assert node.scheduler.waiting_ms() == 2_000 * is_loaded


async def test_scheduler_reports_saturation_only_under_a_sustained_backlog(node: Node) -> None:
    history = node.scheduler.history
    flow = node.flow("ann")
    for _ in range(100):
        node.keep_busy(flow, "ann", steps=10)
    await node.run_for(1)
    assert not history.is_saturated(node.now_s), "one burst is no saturation"
    await node.run_for(3)
    assert history.is_saturated(node.now_s)
    assert not history.is_saturated(node.now_s + 10)


@pytest.mark.parametrize(("share", "is_loaded"), [(LOADED_SHARE * 0.8, False), (LOADED_SHARE * 1.2, True)])
async def test_cpu_scheduler_reports_loaded_only_while_utilization_exceeds_its_threshold(
    node, monkeypatch, share, is_loaded
):
    flow = node.flow("steady")
    with monkeypatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "time", lambda: node.now_s)
        while node.now_s < 3 * LOAD_WINDOW_S:
            flow.call(lambda: node.spend("steady"))
            node.now_s += STEP_S / share - STEP_S
            await asyncio.sleep(0)
        assert node.scheduler.is_loaded == is_loaded
        node.now_s += LOAD_WINDOW_S
        assert (node.scheduler.is_loaded, node.scheduler.was_loaded) == (False, is_loaded)
        node.now_s += LOADED_FOR_S
        assert not node.scheduler.was_loaded

"""Generates a simulation's plan from a random seed: the cluster, clients, network conditions and fault schedule.

As in swarm testing, each seed draws which kinds of faults it has and how often, so that rare combinations also occur.
One seed in sixteen is *long*, with more clients, partitions and faults, and about twice the duration. The others are
short, so that many of them can run.

A plan is plain data. Faults and their random parameters are drawn before the run, so removing some of them changes
nothing else. Shrinking depends on this.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from random import Random

from raftmq.client.types import Acks
from raftmq.common.frozen_dataclass import frozen
from raftmq.config.models import TieredStorage
from raftmq.core.partition.message_id_pages import PAGE_IDS
from raftmq.node.controller.metadata_log_truncation import HELD_BYTES_MAX, LOG_BYTES_MAX
from raftmq.node.wiring import NodeCore
from raftmq.testing.sim.models.client_history import Partition
from raftmq.testing.sim.pairs import tiering
from raftmq.testing.sim.pairs.feature_catalog import TIERED, TRANSACTIONS
from raftmq.testing.sim.pairs.feature_selection import PairPlan, draw_pair_plan
from raftmq.testing.sim.scenarios.consumer_group_scenario import GroupPlan, draw_group_plan
from raftmq.testing.sim.scenarios.retention_scenario import (
    BacklogLimitPlan,
    RetentionPlan,
    draw_queue_backlog_limit,
    draw_retention,
    draw_topic_backlog_limit,
)
from raftmq.testing.sim.scenarios.transaction_scenario import TransactionPlan, draw_transactions
from raftmq.testing.sim.workloads import queue_workload
from raftmq.testing.sim.workloads.compaction_workload import CompactionPlan, draw_compaction
from raftmq.testing.sim.workloads.queue_workload import LETTERS, QueuePlan, WorkerFault, draw_worker_faults
from raftmq.testing.sim.workloads.stub_clients import StubClientPlan
from raftmq.testing.sim.workloads.workload import ProducerPlan
from raftmq.testing.sim.world.network import NetworkConditions
from raftmq.testing.sim.world.segment_mover import SegmentPlan, draw_segment_plan

KINDS = (
    "kill", "kill_many", "power", "power_many", "crash_loop", "pause", "pause_many", "isolate", "halves", "one_way",
    "one_link", "bridge", "ring", "flapping", "cut_client", "slow_disk", "hung_disk", "stalled_write", "failed_write",
    "failed_sync", "lost_tail", "trap", "clock_rate", "wall_jump", "transfer", "slow_network", "lossy_calls",
    "deposed", "torn_write", "corrupt_log", "corrupt_read", "slow_reads", "clock_jump", "orphaned_install",
    "rotten_log", "old_copy", "starved", "overloaded", "orphaned_end", "late_ends", "rotten_files", "lost_entry",
    "read_errors",
)  # fmt: skip
"""Every kind of fault; see ``faults``."""

DRAWN_APART = KINDS[KINDS.index("rotten_log") :]
"""The kinds of faults that are drawn independently of the rest of the plan."""

ROTTEN_FILES = 0.25
"""The share of seeds in which segment files are damaged, again and again, on any node."""

LOST_ENTRIES = 0.2
"""The share of seeds in which entries lose all their copies."""

READ_ERRORS = 0.2
"""The share of seeds in which reads of intact segment files fail for a while."""

LONG_SHARE = 1 / 16
"""The share of all seeds that are long."""

OVERLOADED = 0.03
"""The share of seeds in which every machine is overloaded, among those with at least three nodes and without a consumer
group or a queue group.
"""

RELAYS_SHARE = 1 / 3
"""The share of ordinary seeds in which nodes relay connections."""

PROGRESS_SHARE = 1 / 32
"""The share of all seeds that check progress while links stay cut."""

SHARED = 0.15
"""The share of consumer group seeds in which a queue group uses the same topic."""
RECEIVE_STREAMS_SHARE = 0.5
"""The share of queue seeds in which workers may send Receive calls on Work streams."""

MEMBER_KINDS = ("move", "drain", "cancel", "wipe", "join", "leave", "balance", "resize")
"""The kinds of operator actions that run alongside the faults. See ``membership_changes``."""


@frozen
class ScheduledFault:
    """One scheduled fault: its start, kind and duration in microseconds, and three random numbers for its choices."""

    at: int
    kind: str
    length: int
    picks: tuple[int, int, int]

    def __str__(self) -> str:
        return f"{self.at / 1e6:.3f} s: {self.kind} for {self.length / 1e6:.3f} s, picks {self.picks}"


@dataclass(slots=True)
class Plan:
    """All parameters that a seed determines before the run. Times are in microseconds unless named otherwise."""

    seed: int
    nodes: int
    replication_factor: int
    heartbeat_ms: int
    election_ms: int
    topics: dict[str, int] = field(default_factory=dict)
    """The partition count of each topic that exists for the whole run."""
    tail_bytes: int = 1 << 20
    safety: int = 0
    """The duration of the safety phase, in which clients and faults are active. It starts once the topics exist."""
    conditions: NetworkConditions = field(default_factory=NetworkConditions)
    sync: tuple[int, int] = (300, 3_000)
    through_codec: bool = False
    """Whether frames are encoded and decoded, as on a real connection."""
    producers: list[ProducerPlan] = field(default_factory=list)
    thin: list[StubClientPlan] = field(default_factory=list)
    named: list[StubClientPlan] = field(default_factory=list)
    """Stub clients that send with message ids."""
    published: list[StubClientPlan] = field(default_factory=list)
    """Clients that send to an exchange."""
    queues: list[QueuePlan] = field(default_factory=list)
    """The queue groups and their workers."""
    worker_faults: list[WorkerFault] = field(default_factory=list)
    """The faults of queue workers."""
    receive_streams: bool = False
    """Whether workers with a backlog send Receive calls on Work streams. Otherwise, all Receive calls are unary."""
    consumers: int = 2
    churn: bool = False
    min_in_sync: int = 0
    """The minimum number of in-sync replicas of the topics. 0 means a majority."""
    clock_rates: tuple[int, ...] = ()
    """The speed of each node's clock, in thousandths of the normal speed."""
    reader_pause_ms: float = 0.0
    """The average time that consumers spend on a record."""
    steps: list[ScheduledFault] = field(default_factory=list)
    retention: RetentionPlan = field(default_factory=RetentionPlan)
    group: GroupPlan | None = None
    depth: BacklogLimitPlan | None = None
    transactions: TransactionPlan | None = None
    compaction: CompactionPlan | None = None
    paged_from: int = PAGE_IDS
    """The number of ids or dead letters at which a partition moves its state into pages."""
    bucket: TieredStorage | None = None
    """The configuration of tiered storage, for scenarios that do not get it from `pairs`."""
    metadata_log_bytes: int = LOG_BYTES_MAX
    """The size at which the metadata log is truncated."""
    metadata_held_bytes: int = HELD_BYTES_MAX
    """How much of the metadata log is kept for a node that is behind."""
    pairs: PairPlan | None = None
    segments: SegmentPlan | None = None
    """Without it, the logs stay in the database."""
    processes: int = 1
    """The number of processes on each of the `nodes` hosts. Only scripted tests use more than one."""
    front_ends: bool = False
    """Whether the nodes serve Kafka, AMQP and SQS clients. See ``world.sockets``."""
    relays: bool = False
    """Whether nodes relay connections around broken links. Raft must be safe without that."""
    frozen_graphs: int = 0
    """The number of link graphs under which clients must get on, one after the other. See ``progress``."""

    @property
    def partitions(self) -> list[Partition]:
        return [Partition(topic, number) for topic, count in sorted(self.topics.items()) for number in range(count)]

    def tiered_storage(self) -> TieredStorage | None:
        return self.bucket or (tiering.CONFIG if self.pairs and TIERED in self.pairs.features else None)

    def tune(self, node_core: NodeCore) -> None:
        """Apply this simulation's settings to a node that is about to start."""
        truncation = node_core.controller.truncation
        truncation.log_bytes_max = self.metadata_log_bytes
        truncation.held_bytes_max = self.metadata_held_bytes
        node_core.state_upkeep.paged_from = self.paged_from
        self.retention.tune(node_core)
        if self.segments is not None:
            self.segments.tune(node_core)
        if self.group is not None:
            self.group.tune(node_core)
        if self.transactions is not None:
            self.transactions.tune(node_core)
        if self.compaction is not None:
            self.compaction.tune(node_core)
        if self.pairs is not None:
            self.pairs.tune(node_core)
        if LETTERS in self.topics:
            node_core.dead_letters.interval_s = self.election_ms / 2000
            node_core.dead_letters.limit_ms = self.election_ms // 2


def draw(seed: int) -> Plan:
    """Generate a simulation plan from a random seed. The same seed and code version always give the same plan."""
    if Random(f"progress {seed}").random() < PROGRESS_SHARE:
        return draw_link_cut_plan(seed)
    rng = Random(f"plan {seed}")
    is_long = rng.random() < LONG_SHARE
    nodes = rng.choices((3, 5, 4, 1), weights=(14, 3, 2, 1) if is_long else (40, 2, 1, 1))[0]
    operators = Random(f"operators {seed}")
    has_operators = operators.random() < (0.3 if is_long else 0.1)
    # If a node joins later, the cluster may start with only as many nodes as a topic has replicas.
    grows = operators.random() < 0.4
    if has_operators:
        nodes = max(nodes, 3 if grows else 4)
    conditions = _draw_network_conditions(rng)
    heartbeat = rng.choice((20, 50, 100) if conditions.latency[1] < 20_000 else (50, 100))
    election = heartbeat * rng.choice((10, 10, 10, 15))
    partitions = (1, 2, 3) if is_long else (1, 1, 2)
    topics = {
        f"t{number}": rng.choice(partitions) for number in range(rng.choice((1, 1, 2) if is_long else (1, 1, 1, 2)))
    }
    plan = Plan(
        seed=seed,
        nodes=nodes,
        topics=topics,
        replication_factor=min(nodes, rng.choice((3, 3, 3, 5, 2))),
        heartbeat_ms=heartbeat,
        election_ms=election,
        tail_bytes=rng.choice((0, 1 << 20, 1 << 20)),
        safety=int((rng.uniform(2, 4) if is_long else rng.uniform(0.9, 2.0)) * election * 1000),
        conditions=conditions,
        sync=rng.choice(((300, 3_000), (50, 500), (2_000, 30_000))),
        through_codec=rng.random() < 0.15,
        consumers=rng.randint(1, 2),
        churn=rng.random() < (0.4 if is_long else 0.2),
    )
    plan.thin = [_draw_stub_client(rng, topics, election) for _ in range(rng.randint(0, 2 if is_long else 1))]
    plan.min_in_sync = rng.choice((0, 0, 0, plan.replication_factor))
    plan.producers = [_producer(rng, topics, election) for _ in range(rng.randint(1, 3 if is_long else 2))]
    plan.clock_rates = tuple(rng.randint(900, 1100) for _ in range(nodes)) if rng.random() < 0.5 else (1000,) * nodes
    plan.reader_pause_ms = rng.choice((0.0, 0.0, 5.0, 60.0))
    plan.steps = _draw_faults(rng, plan, (3, 8, 14, 20) if is_long else (2, 4, 7, 11))
    if has_operators:
        plan.safety = max(plan.safety, 4_000_000 if is_long else 1_000_000)
        plan.steps = _faults_with_admin_actions(operators, plan, (2, 5, 10) if is_long else (1, 2, 3), grows)
    _add_id_and_exchange_senders(plan, election, 2 if is_long else 1)
    rng = Random(f"retention {seed}")  # a separate random stream
    plan.retention = draw_retention(rng, election)
    if plan.retention.removes_records:
        plan.steps += _draw_long_node_outages(rng, plan)
    if nodes >= 3 and rng.random() < 0.07:
        _add_long_outage(rng, plan)
    _add_rare_faults(plan, election)
    plan.segments = draw_segment_plan(Random(f"segments {seed}"))
    plan.group = draw_group_plan(Random(f"group {seed}"), plan)
    rng = Random(f"queues {seed}")  # a separate random stream
    if rng.random() < queue_workload.SHARE and plan.group is None:
        _switch_to_queue_workers(rng, plan)
        _add_queue_features(Random(f"faces {seed}"), plan)
        _add_queue_limits(seed, plan)
        _delay_workers(Random(f"idle {seed}"), plan)  # a separate random stream
        plan.worker_faults = draw_worker_faults(Random(f"workers {seed}"), plan.queues, plan.safety)
    if nodes >= 3 and not plan.queues and plan.group is None and Random(f"overload {seed}").random() < OVERLOADED:
        _make_overload_only_fault(Random(f"overloaded {seed}"), plan)
    elif not plan.queues and plan.group is None:
        _add_transactions_and_compaction(plan)
    rng = Random(f"together {seed}")  # a separate random stream
    if plan.group is not None and rng.random() < SHARED:
        _add_workers_beside_group(rng, plan)
    plan.receive_streams = bool(plan.queues) and Random(f"receive streams {seed}").random() < RECEIVE_STREAMS_SHARE
    _add_metadata_truncation(Random(f"metadata {seed}"), plan)
    plan.steps.sort(key=lambda step: step.at)
    plan.paged_from = Random(f"paging {seed}").choice((1, 1, 5, PAGE_IDS))
    plan.relays = Random(f"relays {seed}").random() < RELAYS_SHARE
    return plan


def draw_link_cut_plan(seed: int) -> Plan:
    """Generate a plan whose only faults are frozen link graphs.

    It has the default timeouts, because the keepalives of connections do not shrink with the election timeout. An
    ordinary producer and consumer run too, for the safety properties.
    """
    rng = Random(f"progress plan {seed}")
    nodes = rng.choice((3, 3, 4, 5))
    plan = Plan(
        seed=seed,
        nodes=nodes,
        topics={"t0": 1},
        replication_factor=rng.choice((3, nodes)),
        heartbeat_ms=100,
        election_ms=1000,
        conditions=NetworkConditions(latency=_draw_network_conditions(rng).latency),
        consumers=1,
        front_ends=True,
        relays=True,
        frozen_graphs=rng.choice((1, 2)),
    )
    plan.producers = [replace(_producer(rng, plan.topics, plan.election_ms), pause_ms=300.0)]
    return plan


def _add_metadata_truncation(rng: Random, plan: Plan) -> None:
    """Configure most runs to truncate the metadata log every few entries, so that a node that was down needs a
    snapshot.
    """
    plan.metadata_log_bytes = rng.choice((150, 150, 150, 600, LOG_BYTES_MAX))
    plan.metadata_held_bytes = rng.choice((0, 0, HELD_BYTES_MAX))


def _add_id_and_exchange_senders(plan: Plan, election: int, most: int) -> None:
    """Add clients with message ids and exchange publishers, each from a separate random stream."""
    rng = Random(f"ids {plan.seed}")
    if rng.random() < 0.25:
        plan.named = [_draw_stub_client(rng, plan.topics, election) for _ in range(rng.randint(1, most))]
    rng = Random(f"exchanges {plan.seed}")
    if rng.random() < 0.2:
        plan.published = [_draw_stub_client(rng, plan.topics, election) for _ in range(rng.randint(1, most))]


def _add_transactions_and_compaction(plan: Plan) -> None:
    """Add the transaction and log compaction workloads to the plan if the seed selects them. If it selects neither, it
    may get the workload that combines features on one topic.

    Each uses a separate random number generator.
    """
    rng = Random(f"transactions {plan.seed}")
    plan.transactions = draw_transactions(rng, plan)
    if plan.transactions is not None:
        plan.steps += _draw_coordinator_faults(rng, plan)
    plan.compaction = draw_compaction(Random(f"compaction {plan.seed}"), plan)
    if plan.transactions is None and plan.compaction is None:
        rng = Random(f"pairs {plan.seed}")
        plan.pairs = draw_pair_plan(rng, plan)
        if plan.pairs is not None and TRANSACTIONS in plan.pairs.features:
            plan.steps += _draw_coordinator_faults(rng, plan)


def _add_rare_faults(plan: Plan, election: int) -> None:
    """Add rare faults, each from a separate random stream so that the rest of the plan is unchanged."""
    _add_disk_loss_fault(Random(f"rot {plan.seed}"), plan, "rotten_log", (plan.safety, election * 1000))
    _add_disk_loss_fault(Random(f"old copy {plan.seed}"), plan, "old_copy", (plan.safety // 2, 2 * election * 1000))
    rng = Random(f"rotten files {plan.seed}")
    if rng.random() < ROTTEN_FILES and all(step.kind != "wipe" for step in plan.steps):
        times = sorted(rng.randrange(plan.safety) for _ in range(rng.randint(3, 20)))
        plan.steps += [ScheduledFault(at, "rotten_files", 0, _draw_fault_choices(rng)) for at in times]
    rng = Random(f"lost entries {plan.seed}")
    if rng.random() < LOST_ENTRIES:
        times = sorted(rng.randrange(plan.safety // 4, plan.safety) for _ in range(rng.randint(1, 6)))
        plan.steps += [ScheduledFault(at, "lost_entry", 100_000, _draw_fault_choices(rng)) for at in times]
    rng = Random(f"read errors {plan.seed}")
    if rng.random() < READ_ERRORS:
        times = sorted(rng.randrange(plan.safety) for _ in range(rng.randint(1, 6)))
        plan.steps += [
            ScheduledFault(at, "read_errors", rng.randint(1, 10) * election * 1000, _draw_fault_choices(rng))
            for at in times
        ]
    rng = Random(f"starved {plan.seed}")
    if rng.random() < 0.1:
        plan.steps.append(
            ScheduledFault(rng.randrange(plan.safety // 2), "starved", plan.safety, _draw_fault_choices(rng))
        )


def _make_overload_only_fault(rng: Random, plan: Plan) -> None:
    """Make CPU overload the only fault, so that leaders can be expected to keep their leadership."""
    plan.min_in_sync, plan.safety = 0, 40 * plan.election_ms * 1000
    plan.steps = [ScheduledFault(plan.election_ms * 1000, "overloaded", plan.safety, _draw_fault_choices(rng))]
    plan.conditions = NetworkConditions(latency=plan.conditions.latency)
    slow = 10 * plan.election_ms
    plan.producers = [
        replace(producer, acks=Acks.QUORUM, idempotent=True, pause_ms=300.0, delivery_ms=3 * slow, request_ms=slow)
        for producer in plan.producers[:1]
    ]


def _add_disk_loss_fault(rng: Random, plan: Plan, kind: str, latest: tuple[int, int]) -> None:
    """Add a fault of `kind` to some seeds that have at least three replicas and replace no disk.

    `latest` bounds its start and its duration.
    """
    if plan.replication_factor >= 3 and rng.random() < 0.07 and all(step.kind != "wipe" for step in plan.steps):
        plan.steps.append(
            ScheduledFault(rng.randrange(latest[0]), kind, rng.randrange(latest[1]), _draw_fault_choices(rng))
        )


def _switch_to_queue_workers(rng: Random, plan: Plan) -> None:
    """Replace most of the plan's clients with queue workers, so that the run takes no longer than other runs."""
    plan.queues = queue_workload.draw_queues(rng, sorted(plan.topics), plan.election_ms)
    topic = plan.queues[0].topic
    plan.producers = [
        replace(producer, topic=topic, partitions=plan.topics[topic], pause_ms=rng.choice((30.0, 80.0)), burst=4)
        for producer in plan.producers[:1]
    ]
    plan.thin = []
    plan.named = []
    plan.published = []
    plan.consumers = 1
    plan.churn = False
    lease = max(queue.settings.lease_ms for queue in plan.queues)
    plan.safety = max(plan.safety, min(6 * lease, 2_000) * 1000)
    if any(step.kind == "wall_jump" for step in plan.steps):
        # Records that are never due would keep the run from ending.
        plan.queues = [replace(queue, special=0.0) for queue in plan.queues]
    if any(queue.settings.retention != "log" for queue in plan.queues):
        plan.retention = replace(plan.retention, size_bytes=0, age_ms=0, trim_ms=plan.election_ms // 5)


def _add_workers_beside_group(rng: Random, plan: Plan) -> None:
    """Add queue workers alongside the consumer group, on a topic that deletes a record only once both have processed
    it.
    """
    queue = queue_workload.draw_queues(rng, sorted(plan.topics), plan.election_ms)[0]
    plan.queues = [replace(queue, settings=replace(queue.settings, retention="all_groups"), special=0.0)]
    plan.worker_faults = draw_worker_faults(rng, plan.queues, plan.safety)


def _add_queue_features(rng: Random, plan: Plan) -> None:
    """Choose optional queue features with a separate random number generator, so the rest of the plan is unchanged."""
    plan.queues = queue_workload.draw_optional_features(rng, plan.queues)
    if any(queue.settings.dead_letter_topic for queue in plan.queues):
        plan.topics[LETTERS] = rng.choice((1, 1, 2))
    plan.depth = draw_topic_backlog_limit(rng, plan.queues[0].topic)
    if plan.depth is not None:
        # A worker that publishes a result with every acknowledgement cannot free capacity in a full partition.
        plan.queues = [
            replace(queue, results=replace(queue.results, share=min(0.5, queue.results.share))) for queue in plan.queues
        ]
    if any(queue.results.share for queue in plan.queues):
        # Results double the number of records.
        plan.producers = [replace(producer, pause_ms=2 * producer.pause_ms) for producer in plan.producers]


def _add_queue_limits(seed: int, plan: Plan) -> None:
    """Choose the work queues' backlog, expiry, lease and delay settings, each with a separate random generator."""
    limited = draw_queue_backlog_limit(Random(f"group limit {seed}"), plan.queues[0].settings)
    plan.queues[0] = replace(plan.queues[0], settings=limited)
    losses = Random(f"losses {seed}")
    plan.queues = [
        queue_workload.draw_limit_settings(losses, queue, plan.election_ms, plan.topics[queue.topic])
        for queue in plan.queues
    ]
    leases = Random(f"leases {seed}")
    plan.queues = [queue_workload.draw_lease_settings(leases, queue) for queue in plan.queues]
    timing = Random(f"timing {seed}")
    may_delay = plan.depth is None and not any(queue.settings.depth.holds_back for queue in plan.queues)
    plan.queues = [
        queue_workload.draw_timing_settings(timing, queue, plan.election_ms, may_delay=may_delay)
        for queue in plan.queues
    ]


def _delay_workers(rng: Random, plan: Plan) -> None:
    """Start the workers late in a quarter of the runs with queues, so retention may remove undelivered messages."""
    if rng.random() >= 0.25:
        return
    schedules = all(step.kind != "wall_jump" for step in plan.steps)
    plan.queues = queue_workload.delay_worker_start(rng, plan.queues, plan.safety // 1000, schedules=schedules)
    if all(queue.settings.retention == "log" for queue in plan.queues):
        plan.retention = replace(plan.retention, size_bytes=rng.choice((1, 500)), trim_ms=plan.election_ms // 5)


def _add_long_outage(rng: Random, plan: Plan) -> None:
    """Change the plan so that a node is down for longer than the retention and needs a snapshot, and the leader is
    deposed during that snapshot transfer."""
    election = plan.election_ms * 1000
    plan.retention = RetentionPlan(
        size_bytes=rng.choice((200, 400)),
        trim_ms=plan.election_ms // 10,
        part_bytes=rng.choice((1, 200)),
        bytes_per_s=rng.choice((2_000, 10_000)),
    )
    plan.producers = [replace(producer, pause_ms=20.0) for producer in plan.producers]
    plan.min_in_sync = 0
    down = ScheduledFault(
        rng.randrange(election // 2),
        rng.choice(("isolate", "kill", "power")),
        int(rng.uniform(1.5, 2.5) * election),
        _draw_fault_choices(rng),
    )
    back = down.at + down.length
    plan.safety = max(plan.safety, back + 2 * election + 1_000_000)
    orphaned = [
        ScheduledFault(back + part * 250_000, "orphaned_install", rng.randrange(election), _draw_fault_choices(rng))
        for part in range(4)
    ]
    others = [step for step in plan.steps if step.at > back or step.kind in MEMBER_KINDS]
    plan.steps = [*others, down, *orphaned]


def _draw_fault_choices(rng: Random) -> tuple[int, int, int]:
    return rng.randrange(1 << 16), rng.randrange(1 << 16), rng.randrange(1 << 16)


def _draw_long_node_outages(rng: Random, plan: Plan) -> list[ScheduledFault]:
    """Generate faults that keep a node offline until the others may have deleted the log entries that it lacks."""
    return [
        ScheduledFault(
            rng.randrange(plan.safety),
            rng.choice(("isolate", "kill", "power", "pause")),
            int(plan.election_ms * 1000 * rng.uniform(1, 4)),
            _draw_fault_choices(rng),
        )
        for _ in range(rng.randint(0, 6))
    ]


def _draw_coordinator_faults(rng: Random, plan: Plan) -> list[ScheduledFault]:
    """Draw faults that fail a transaction coordinator right after a decision, or repeat its commits and aborts."""
    lengths = [int(plan.election_ms * 1000 * rng.uniform(0, 1)) for _ in range(rng.choice((0, 2, 4)))]
    steps = [
        ScheduledFault(rng.randrange(plan.safety), "orphaned_end", length, _draw_fault_choices(rng))
        for length in lengths
    ]
    if rng.random() < 0.7:
        steps.append(
            ScheduledFault(
                rng.randrange(plan.safety // 4), "late_ends", rng.choice((50_000, 200_000)), _draw_fault_choices(rng)
            )
        )
    return steps


def _draw_network_conditions(rng: Random) -> NetworkConditions:
    latency = rng.choice(((100, 1_500), (50, 300), (500, 20_000), (2_000, 8_000)))
    conditions = NetworkConditions(latency=latency, call_loss=rng.choice((0.0, 0.0, 0.02, 0.1)))
    if rng.random() < 0.25:
        conditions.lost = rng.choice((0.0, 0.01, 0.1))
        conditions.doubled = rng.choice((0.0, 0.05, 0.2))
        conditions.overtaken = rng.choice((0.0, 0.05, 0.3))
        conditions.stale = rng.choice((0.0, 0.02, 0.1))
    return conditions


def _producer(rng: Random, topics: dict[str, int], election_ms: int) -> ProducerPlan:
    acks = rng.choices((Acks.ALL, Acks.QUORUM, Acks.LEADER), weights=(6, 5, 1))[0]
    idempotent = acks is not Acks.LEADER and rng.random() < 0.8
    topic = rng.choice(sorted(topics))
    return ProducerPlan(
        topic=topic,
        partitions=topics[topic],
        acks=acks,
        idempotent=idempotent,
        in_flight=rng.choice((1, 3, 8)) if idempotent else 1,
        pause_ms=rng.choice((20.0, 80.0, 300.0)),
        burst=rng.choice((1, 3, 6)),
        delivery_ms=election_ms * rng.choice((3, 10)),
        request_ms=election_ms * rng.choice((1, 3)),
    )


def _draw_stub_client(rng: Random, topics: dict[str, int], election_ms: int) -> StubClientPlan:
    topic = rng.choice(sorted(topics))
    return StubClientPlan(
        topic=topic,
        partitions=topics[topic],
        acks=rng.choice((Acks.ALL, Acks.QUORUM)),
        pause_ms=rng.choice((10.0, 50.0)),
        timeout_ms=int(election_ms * rng.choice((0.5, 2))),
    )


def _faults_with_admin_actions(rng: Random, plan: Plan, counts: tuple[int, ...], grows: bool) -> list[ScheduledFault]:
    """Return the plan's fault schedule with administrative actions added, such as replica moves and new nodes.

    A Raft group tolerates at most one lost disk, so a schedule that may wipe a disk omits the lost-tail and corrupt-log
    faults.
    """
    kinds = [kind for kind in MEMBER_KINDS if kind not in ("join", "balance", "resize") and rng.random() < 0.6] or [
        "move"
    ]
    too_much = ("lost_tail", "corrupt_log") if "wipe" in kinds else ()
    steps = [step for step in plan.steps if step.kind not in too_much]
    if grows:
        steps.append(ScheduledFault(rng.randrange(plan.safety // 2), "join", 0, _draw_fault_choices(rng)))
    for _ in range(rng.choice(counts)):
        length = int(plan.election_ms * 1000 * rng.uniform(0.1, 3.0))
        picks = _draw_fault_choices(rng)
        steps.append(ScheduledFault(rng.randrange(plan.safety), rng.choice(kinds), length, picks))
    for kind in ("balance", "resize"):
        rng = Random(f"{kind}s {plan.seed}")  # a separate stream leaves earlier draws unchanged
        steps += [
            ScheduledFault(rng.randrange(plan.safety), kind, 0, _draw_fault_choices(rng))
            for _ in range(rng.choice((0, 1, 3)))
        ]
    return steps


def _draw_faults(rng: Random, plan: Plan, counts: tuple[int, ...]) -> list[ScheduledFault]:
    kinds = [kind for kind in KINDS if kind not in DRAWN_APART and rng.random() < rng.choice((0.1, 0.3, 0.6))]
    if not kinds:
        return []
    steps = []
    for _ in range(rng.choice(counts)):
        kind = rng.choice(kinds)
        length = int(plan.election_ms * 1000 * rng.choice((0.05, 0.5, 1.0, 1.5, 3.0)) * rng.uniform(0.5, 1.5))
        picks = _draw_fault_choices(rng)
        steps.append(ScheduledFault(rng.randrange(plan.safety), kind, length, picks))
    return steps

"""The schema of the faults in an experiment file. Times are seconds from the start of the load."""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal, Self

from pydantic import BaseModel, ConfigDict, Field, model_validator

from raftmq.testing.chaos.durations import IN_MILLISECONDS, IN_SECONDS

Seconds = Annotated[float, Field(ge=0, le=24 * 3600), IN_SECONDS]
Span = Annotated[tuple[Seconds, Seconds], Field(strict=False)]
"""The minimum and maximum of a randomly drawn duration."""

Role = Literal["leader", "follower", "majority", "controller", "coordinator"]
One = Literal["leader", "follower", "controller", "coordinator", "random"] | Annotated[int, Field(ge=1)]
"""Selects one node by its role, at random, or by its id."""
Some = One | Literal["majority", "all"]
Shape = Literal["isolate", "deaf", "mute", "one-link", "halves", "bridge", "ring", "clients"]
Moment = Literal["received", "acknowledging", "acknowledged"]

_FEWEST_NODES = {"clients": 1, "halves": 3, "bridge": 3, "cycle": 3, "ring": 4}


class Model(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, use_attribute_docstrings=True)


class Repeat(Model):
    """Repeats a fault for durations drawn from `lasts`, with gaps drawn from `pause`."""

    begin: Seconds = 2
    """The time of the first occurrence."""
    end: Seconds
    """The time after which no occurrence begins, unless `hits` needs more."""
    lasts: Span
    """The minimum and maximum duration of an occurrence."""
    pause: Span
    """The minimum and maximum gap between occurrences."""
    hits: Annotated[int, Field(ge=0, le=1_000)] = 0
    """The number of occurrences that must take effect. The fault and the load go on past `end` and the experiment's
    ``duration`` until they have, and a run with fewer is INVALID.
    """

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.begin >= self.end:
            raise ValueError(f"begin, {self.begin}, must be before end, {self.end}")
        for name, (low, high) in (("lasts", self.lasts), ("pause", self.pause)):
            if low > high or high == 0:
                raise ValueError(f"{name} must be [minimum, maximum], with a maximum above 0")
        return self


class Timed(Model):
    """The timing of a fault: once `at` a given time, or on a random schedule that the seed determines."""

    at: Seconds | None = None
    """The time of the fault, from the start of the load."""
    lasts: Seconds = 5
    """The time until the fault is healed."""
    repeat: Repeat | None = None
    """A random schedule that replaces ``at`` and ``lasts``."""

    @model_validator(mode="after")
    def _once_or_repeated(self) -> Self:
        if (self.at is None) == (self.repeat is None):
            raise ValueError("set either 'at' or 'repeat'")
        return self

    @property
    def first_s(self) -> float:
        """The time of the first occurrence."""
        return self.repeat.begin if self.repeat else self.at or 0.0

    @property
    def last_s(self) -> float:
        """The latest time at which an occurrence may begin."""
        return self.repeat.end if self.repeat else self.first_s

    @property
    def needs_client_links(self) -> bool:
        """Whether the fault acts on the links from clients to nodes, which have a proxy only then."""
        return False

    fewest: ClassVar[int] = 1

    def fewest_nodes(self, replicas: int) -> int:
        """Return the smallest cluster on which the fault has an effect, given the workload's replication factor."""
        return max(self.fewest, 2 if getattr(self, "target", None) == "follower" else 1)


class Targeted(Timed):
    """A fault that is injected into particular nodes, which are selected by Raft role, by id or at random."""

    target: Some
    """The nodes to hit: a role, a node id, or ``random``."""
    topic: str | None = None
    """The topic to which ``leader``, ``follower`` and ``majority`` refer. The default is the workload's topic."""
    partition: Annotated[int, Field(ge=0)] = 0
    """The partition to which ``leader``, ``follower`` and ``majority`` refer."""

    @property
    def role(self) -> Role | None:
        """The role that the target must have, such as leader, or None if the target is an id, random or all."""
        if isinstance(self.target, int) or self.target == "random" or self.target == "all":
            return None
        return self.target

    @property
    def has_raft_role(self) -> bool:
        """Whether the target is found among the replicas of a partition."""
        return self.role in ("leader", "follower", "majority")


class Kill(Targeted):
    """Kills nodes with SIGKILL, and restarts them when healed."""

    fault: Literal["kill"]
    target: Some = "leader"
    """The node or nodes to hit, by role or by node id."""


class Pause(Targeted):
    """Pauses nodes with SIGSTOP, and resumes them with SIGCONT when healed."""

    fault: Literal["pause"]
    target: Some = "leader"
    """The node or nodes to hit, by role or by node id."""


class Rolling(Timed):
    """A fault that restarts nodes one at a time."""

    nodes: Annotated[tuple[Annotated[int, Field(ge=1)], ...], Field(strict=False, min_length=1)] | None = None
    """The ids of the nodes to restart, in order. The default is all nodes."""
    fewest = 2  # leadership needs another node to move to


class RollingRestart(Rolling):
    """Stops each node in turn with SIGTERM, waits for it to exit, and restarts it."""

    fault: Literal["rolling-restart"]


class Upgrade(Rolling):
    """Restarts each node in turn with another release.

    The cluster starts with the release that ``--previous-release`` names. Without that option, the nodes only restart.
    Faults that are injected inside a process, such as disk errors, have no effect on the previous release.
    """

    fault: Literal["upgrade"]
    to: Literal["current", "previous"] = "current"
    """The release that the nodes run afterwards."""
    raise_version: bool = False
    """Whether to raise the cluster version afterwards, which rules out a downgrade."""

    @model_validator(mode="after")
    def _raises_only_after_upgrade(self) -> Self:
        if self.raise_version and self.to == "previous":
            raise ValueError("'raise_version' must not be set for a downgrade, which needs the old cluster version")
        return self


class Cut(Targeted):
    """Cuts network links."""

    fault: Literal["cut"]
    target: One = "leader"
    """The node or nodes to hit, by role or by node id."""
    shape: Shape = "isolate"
    """The links to cut.

    - isolate: all links between the target and its peers.
    - deaf: the target receives nothing from its peers.
    - mute: the peers receive nothing from the target.
    - one-link: only the links between the target and one peer.
    - halves: the links between a minority that includes the target and the other nodes.
    - bridge: the links between two halves, which stay connected through one node other than the target.
    - ring: every node reaches only two neighbours, so each of five nodes sees a different majority.
    - clients: only the links from clients to the target.
    """
    manner: Literal["black-hole", "hold", "refuse"] = "black-hole"
    """How the links are cut.

    - black-hole: data is discarded, and connections stay open.
    - hold: data is buffered, and delivered when the fault is healed.
    - refuse: connections are closed, and new ones are refused.
    """

    @property
    def needs_client_links(self) -> bool:
        return self.shape == "clients"

    def fewest_nodes(self, replicas: int) -> int:
        return _FEWEST_NODES.get(self.shape, 2)


class Packets(Targeted):
    """Drops real packets, so that TCP retransmits and backs off.

    The whole run then has a private network without Toxiproxy, from which an application reaches no other service.
    """

    fault: Literal["packets"]
    target: One = "leader"
    """The node or nodes to hit, by role or by node id."""
    shape: Literal[Shape, "all-links", "one-way", "no-way-in", "no-way-out", "cycle"] = "isolate"
    """The affected links: a shape of the fault ``cut``, or one of these.

    - all-links: all links between nodes.
    - one-way: the connections that one peer opens to the target.
    - no-way-in: the connections that any peer opens to the target.
    - no-way-out: the connections that the target opens.
    - cycle: the connections that each node opens to the next one.
    """
    manner: Literal["black-hole", "refuse", "loss", "mtu", "forget"] = "black-hole"
    """What happens to the packets.

    - black-hole: all are dropped silently.
    - refuse: all are answered with a TCP reset.
    - loss: a random share is dropped.
    - mtu: large ones are dropped silently, so that path MTU discovery fails.
    - forget: a firewall drops those of any connection that it has seen, and that has then been idle.
    """
    loss: Annotated[float, Field(gt=0, lt=1)] = 0.05
    """With loss, the share of packets that is dropped."""
    mtu_bytes: Annotated[int, Field(ge=68, lt=1500)] = 1400
    """With mtu, the size of the largest packet that passes. The nodes assume 1500 bytes."""
    idle_ms: Annotated[int, Field(ge=10, le=3_600_000), IN_MILLISECONDS] = 4000
    """With forget, the time without a packet after which a connection is forgotten."""

    @property
    def needs_client_links(self) -> bool:
        return self.shape == "clients"

    def fewest_nodes(self, replicas: int) -> int:
        return _FEWEST_NODES.get(self.shape, 2)

    @model_validator(mode="after")
    def _check_manner(self) -> Self:
        for key, manner in (("loss", "loss"), ("mtu_bytes", "mtu"), ("idle_ms", "forget")):
            if self.manner != manner and getattr(self, key) != Packets.model_fields[key].default:
                raise ValueError(f"'{key}' needs 'manner: {manner}'")
        shortest_s = self.repeat.lasts[0] if self.repeat else self.lasts
        if self.manner == "forget" and shortest_s * 1000 <= self.idle_ms:
            raise ValueError("'lasts' must be longer than 'idle_ms', or no connection is forgotten")
        return self


class Disturb(Targeted):
    """Degrades network links with a Toxiproxy fault (a toxic), such as added latency or a bandwidth limit."""

    fault: Literal["disturb"]
    toxic: Literal["latency", "bandwidth", "slicer", "reset_peer", "limit_data", "slow_close"]
    """The kind of degradation."""
    attributes: dict[str, Annotated[int, Field(ge=0)]] = Field(default_factory=dict)
    """The toxic's attributes, such as ``latency`` and ``jitter`` in milliseconds, or ``rate`` in kB/s."""
    links: Literal["peers", "clients", "target"] = "peers"
    """The links to degrade: between nodes (peers), from clients (clients), or one node's peer links (target)."""
    target: One = "leader"
    """The node or nodes to hit, by role or by node id."""

    @property
    def role(self) -> Role | None:
        return super().role if self.links == "target" else None

    @property
    def needs_client_links(self) -> bool:
        return self.links == "clients"

    def fewest_nodes(self, replicas: int) -> int:
        return 1 if self.links == "clients" else 2

    @model_validator(mode="after")
    def _can_be_seen(self) -> Self:
        if self.toxic == "latency" and self.attributes.get("latency", 0) <= self.attributes.get("jitter", 0):
            raise ValueError(
                f"the latency must be greater than its jitter, or it cannot be measured; got {self.attributes}"
            )
        return self


class SyncError(Targeted):
    """Makes fdatasync and fsync of one node's data fail with EIO. The node must stop."""

    fault: Literal["sync-error"]
    target: One = "leader"
    """The node or nodes to hit, by role or by node id."""
    count: Annotated[int, Field(ge=1)] = 1
    """The number of syncs that fail."""


class SlowSync(Targeted):
    """Slows down fdatasync and fsync of the nodes' data."""

    fault: Literal["slow-sync"]
    target: Some = "leader"
    """The node or nodes to hit, by role or by node id."""
    delay_ms: Annotated[int, Field(ge=1, le=60_000), IN_MILLISECONDS] = 200
    """The delay that is added to each call."""


class ReadError(Targeted):
    """Makes reads of a node's table files, blob files, write-ahead logs and segment files fail with EIO."""

    fault: Literal["read-error"]
    target: One = "follower"
    """The node or nodes to hit, by role or by node id."""
    count: Annotated[int, Field(ge=1)] = 1
    """The number of reads that fail. It does not apply to ``when: run``."""
    when: Literal["start", "serve", "run"] = "start"
    """Whether the reads fail during a start, or while the node serves clients just after one, when nothing is cached.
    With ``run``, the node is not restarted, and all its reads fail for as long as the fault lasts. A node under load
    reads its write-ahead log every ten seconds."""


class SlowRead(Targeted):
    """Slows down one node's reads of its database files. The node is restarted first, so that nothing is cached."""

    fault: Literal["slow-read"]
    target: One = "leader"
    """The node or nodes to hit, by role or by node id."""
    delay_ms: Annotated[int, Field(ge=1, le=60_000), IN_MILLISECONDS] = 20
    """The delay that is added to each call."""


class Die(Targeted):
    """Kills a node at an exact point of the write path, and restarts it when healed."""

    fault: Literal["die"]
    target: One = "leader"
    """The node or nodes to hit, by role or by node id."""
    write: Literal["hard-state", "applied-state", "log-truncation", "snapshot-install", "membership-change"] | None = (
        None
    )
    """The kind of write, in any partition, at which the node dies. The default is any write.

    - hard-state: a term or a vote.
    - applied-state: the applied index, with the resulting state.
    - log-truncation: the removal of entries that conflict with a new leader's log.
    - snapshot-install: a snapshot that replaces a log.
    - membership-change: a new configuration.

    Other faults must cause such a write within 30 seconds.
    """
    where: Literal["before-write", "before-sync", "after-sync", "in-write"] = "before-sync"
    """The point at which the node dies.

    - before-write: nothing is written. This requires ``write``.
    - before-sync: the data is written but not synced.
    - after-sync: the data is synced, but no response was sent.
    - in-write: half of the data of an arbitrary write is written.
    """
    after: Annotated[int, Field(ge=1)] | None = None
    """The node dies at the n-th such write or sync after the injection. The default is 1 with ``write``, else 20."""

    @property
    def count(self) -> int:
        return self.after or (20 if self.write is None else 1)

    def fewest_nodes(self, replicas: int) -> int:
        # The other nodes must form a majority without it.
        return 3 if self.write in ("log-truncation", "snapshot-install") else super().fewest_nodes(replicas)

    @model_validator(mode="after")
    def _is_a_point(self) -> Self:
        if self.where == "before-write" and self.write is None:
            raise ValueError("where: 'before-write' needs the key 'write', which names the kind of write")
        if self.where == "in-write" and self.write is not None:
            raise ValueError("where: 'in-write' applies to any write, so remove the key 'write'")
        return self


class DiskFull(Targeted):
    """Fills a node's own file system. Without root, the preloaded library fails the writes instead."""

    fault: Literal["disk-full"]
    target: Annotated[int, Field(ge=1)] = 1
    """The id of the node."""
    leave_bytes: Annotated[int, Field(ge=0)] = 0
    """The number of bytes to leave free (root only). A node that is low on space rejects records but keeps running."""


class PowerCut(Targeted):
    """Cuts the power of nodes, which die and lose their unsynced data.

    Every node gets its own file system. Without root, the preloaded library tracks the synced data, and the rest is
    rolled back.
    """

    fault: Literal["power-cut"]
    target: Some = "all"
    """The node or nodes to hit, by role or by node id."""


class ClockJump(Targeted):
    """Makes a node's wall clock jump, and jump back when healed. Its monotonic clock is not affected."""

    fault: Literal["clock-jump"]
    target: Some = "leader"
    """The node or nodes to hit, by role or by node id."""
    offset_s: Annotated[int, Field(ge=-10 * 365 * 86400, le=10 * 365 * 86400), IN_SECONDS] = 3600
    """The size of the jump. A negative value sets the clock back."""


class ClockRate(Targeted):
    """Runs all clocks of a process, including the monotonic one, too fast or too slow. The drift remains after
    healing."""

    fault: Literal["clock-rate"]
    target: Some = "leader"
    """The node or nodes to hit, by role or by node id."""
    rate: Annotated[float, Field(ge=0.25, le=4)] = 2.0
    """The seconds that the clocks count per real second. It must not be 1."""

    @model_validator(mode="after")
    def _check_rate_differs(self) -> Self:
        if self.rate == 1:
            raise ValueError("the rate must not be 1, which is the normal clock speed")
        return self


class Starve(Targeted):
    """Starves a process of CPU time."""

    fault: Literal["starve"]
    target: Some = "leader"
    """The node or nodes to hit, by role or by node id."""
    manner: Literal["throttle", "hogs"] = "throttle"
    """With throttle, the process is stopped most of the time, in slices too short to be a pause.

    With hogs, it shares one CPU with busy loops.
    """
    run_ms: Annotated[int, Field(ge=1, le=1000), IN_MILLISECONDS] = 15
    """With throttle, how long the process runs at a time."""
    stop_ms: Annotated[int, Field(ge=1, le=5000), IN_MILLISECONDS] = 135
    """With throttle, how long the process is stopped at a time."""
    hogs: Annotated[int, Field(ge=1, le=64)] = 8
    """With hogs, the number of busy loops."""


class Messages(Timed):
    """Duplicates or reorders messages between nodes, or replays stale ones."""

    fault: Literal["messages"]
    duplicate: Annotated[int, Field(ge=0, le=1000)] = 0
    """The number of duplicated frames per 1000."""
    reorder: Annotated[int, Field(ge=0, le=1000)] = 0
    """The number of reordered frames per 1000."""
    replay: Annotated[int, Field(ge=0, le=1000)] = 0
    """The number of replayed frames per 1000."""
    fewest = 2

    @model_validator(mode="after")
    def _check_has_effect(self) -> Self:
        if not (self.duplicate or self.reorder or self.replay):
            raise ValueError("set at least one of 'duplicate', 'reorder' and 'replay'")
        return self


class Outlive(Targeted):
    """Disconnects or kills a node until the other nodes have deleted the log entries that it lacks, so that it must
    catch up from a snapshot.

    This requires ``cluster.retention_bytes``.
    """

    fault: Literal["outlive"]
    target: One = "follower"
    """The node or nodes to hit, by role or by node id."""
    manner: Literal["cut", "kill"] = "cut"
    """Whether the node is cut off or killed."""
    interrupt: Annotated[int, Field(ge=0, le=20)] = 0
    """How often the node is killed while it fetches a snapshot.

    Use ``cluster.snapshot_bytes_per_s`` to make the fetch long enough.
    """
    fewest = 3  # the other nodes must form a majority meanwhile


class MoveReplicas(Timed):
    """Moves replicas of the workload's partitions between nodes, one at a time. Requires more nodes than replicas."""

    fault: Literal["move-replicas"]
    resize: bool = False
    """After each move, also raise the topic's replication factor by one, and lower it again."""

    def fewest_nodes(self, replicas: int) -> int:
        return replicas + 1


class DrainNode(Targeted):
    """Drains a node, and undrains it when healed. Requires more nodes than replicas."""

    fault: Literal["drain-node"]
    target: One = "random"
    """The node or nodes to hit, by role or by node id."""

    def fewest_nodes(self, replicas: int) -> int:
        return replicas + 1


class SlowConsumers(Timed):
    """Starts consumers that request the whole log and do not read it."""

    fault: Literal["slow-consumers"]
    consumers: Annotated[int, Field(ge=1, le=1000)] = 20
    """The number of consumers."""


class Burst(Timed):
    """Floods a separate topic with gRPC requests from another tenant, and retries those that the nodes reject.

    The workloads are the quiet tenant, so ``bounds`` limit how much the burst may disturb them.
    """

    fault: Literal["burst"]
    in_flight: Annotated[int, Field(ge=1, le=100_000)] = 2_000
    """The number of requests in flight, on up to 48 clients' connections. Each has ten records of 100 bytes."""
    partitions: Annotated[int, Field(ge=1, le=1000)] = 12
    """The number of partitions over which the requests are spread."""


class StrikeWorkers(Timed):
    """Kills, pauses or cuts off the workers of a work queue or consumer group workload that has ``processes: true``."""

    fault: Literal["workers"]
    manner: Literal["kill", "pause", "cut"] = "kill"
    """What happens to the workers.

    - kill: SIGKILL, and a new process when healed.
    - pause: SIGSTOP, and SIGCONT when healed.
    - cut: they cannot reach any node.
    """
    count: Annotated[int, Field(ge=1, le=64)] = 1
    """The number of workers, which are chosen at random for each occurrence."""


class StrikeApplication(Timed):
    """Kills or pauses processes of the ``application``, or cuts it off from the cluster."""

    fault: Literal["application"]
    manner: Literal["kill", "pause", "cut"] = "kill"
    """What happens to the application.

    - kill: a process and its children get SIGKILL, and the command is started again when healed.
    - pause: a process and its children get SIGSTOP, and SIGCONT when healed.
    - cut: no client reaches any node, over any protocol.
    """
    process: str | None = None
    """The name of the process to kill or pause. The default is any process, or with ``when`` each consumer in turn."""
    count: Annotated[int, Field(ge=1, le=64)] = 1
    """The number of instances to kill or pause, which are chosen at random."""
    after_output: Annotated[str, Field(min_length=1)] | None = None
    """Delays the fault until the process prints a line that contains this text, and then hits that instance."""
    when: Moment | None = None
    """Delays a kill until the process reaches a moment in the life of a message, and then hits all its instances.

    - received: 1 to 100 ms after the broker has handed it a message.
    - acknowledging: when an acknowledgement or offset commit arrives, which is then lost.
    - acknowledged: when an acknowledgement or offset commit arrives, which then takes effect.
    """
    topic: str | None = None
    """The topic whose messages count for ``when``. The default is each queue that the process has used, in turn."""
    group: str | None = None
    """The queue group or consumer group whose calls count for ``when``. The default is each of the process's in turn.

    A fetch from a partition names no group, so it does not count if this is set.
    """

    @property
    def needs_client_links(self) -> bool:
        return self.manner == "cut"

    @model_validator(mode="after")
    def _check_moment(self) -> Self:
        if self.when and (self.manner != "kill" or self.count > 1 or self.after_output):
            raise ValueError("'when' kills all instances, so it takes no 'count', 'after_output' or other 'manner'")
        if (self.topic or self.group) and not self.when:
            raise ValueError("'topic' and 'group' need 'when'")
        return self

    @model_validator(mode="after")
    def _check_cut_scope(self) -> Self:
        if self.manner == "cut" and (self.count > 1 or (self.process and not self.after_output)):
            raise ValueError(
                "'manner: cut' disconnects the whole application from the cluster, so it takes no 'process' or 'count'"
            )
        return self


class Damage(Targeted):
    """Kills a node, damages its files, and restarts it when healed. The node may refuse to start."""

    fault: Literal["damage"]
    target: One = "follower"
    """The node or nodes to hit, by role or by node id."""
    what: Literal["flip", "truncate", "delete", "wipe"] = "flip"
    """The damage: flip a bit, truncate the file, delete it, or wipe the data directory."""
    file: Literal["wal", "segment", "sst", "manifest", "current", "marker"] = "wal"
    """The kind of file to damage."""


class BitRot(Targeted):
    """Flips a bit of one record in each segment file, without stopping the nodes. Each node gets different records."""

    fault: Literal["bit-rot"]
    target: Some = "all"
    """The node or nodes to hit, by role or by node id."""


class FlipBit(Targeted):
    """Flips a random bit in a random file of each node, without stopping it. A node that exits after a repair is
    started again.

    It spares the table and blob files that RocksDB has just written, until they have parity. That takes about a second,
    and damage within it counts as the loss of the disk.
    """

    fault: Literal["flip-bit"]
    target: Some = "all"
    """The node or nodes to hit, by role or by node id."""


class Twin(Targeted):
    """Starts a second process with the id and cluster.yml of a running node, and an empty data directory."""

    fault: Literal["twin"]
    target: One = "follower"
    """The node or nodes to hit, by role or by node id."""


class LeaderStorm(Timed):
    """Transfers the leadership of the workload's partitions in turn, pausing ``every_ms`` after each transfer."""

    fault: Literal["leader-storm"]
    every_ms: Annotated[int, Field(ge=10), IN_MILLISECONDS] = 200
    """The time between operations."""
    fewest = 2


FaultPlan = Annotated[
    Kill | Pause | RollingRestart | Starve | Cut | Disturb | Messages | SyncError | SlowSync | ReadError | SlowRead
    | Die | DiskFull | PowerCut | ClockJump | ClockRate | Damage | Twin | LeaderStorm | SlowConsumers | Outlive
    | MoveReplicas | DrainNode | StrikeWorkers | StrikeApplication | Upgrade | BitRot | FlipBit | Burst | Packets,
    Field(discriminator="fault"),
]  # fmt: skip

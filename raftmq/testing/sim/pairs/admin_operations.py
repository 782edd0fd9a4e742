"""The simulated administrator's operations on the topic under test. Each is retried until it succeeds."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from raftmq.errors import InvalidArgument, PreconditionFailed, UnknownTopic
from raftmq.node.backup.job import BackupJob
from raftmq.testing.sim.models.requests import Request
from raftmq.testing.sim.pairs import continuous_backup, policies
from raftmq.testing.sim.pairs.feature_catalog import (
    ADDED_PARTITIONS,
    BACKUP,
    CONTINUOUS_BACKUP,
    DEPTH_LIMIT,
    POLICIES,
    RECREATION,
    REPLICA_MOVES,
    Feature,
    incompatible_pairs,
    pair_coverage_name,
)
from raftmq.testing.sim.pairs.feature_selection import TOPIC
from raftmq.testing.sim.pairs.shared_state import Context
from raftmq.testing.sim.workloads.workload import ClientTask, retry_until_done

RETRY_PAUSE_S = 0.1


class Operator:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._backup_temp_dir: TemporaryDirectory[str] | None = None
        self.backups: dict[Feature, tuple[Request, Path]] = {}
        """When each kind of backup was taken, and its directory."""
        self.operations: dict[Feature, Callable[[ClientTask], Awaitable[None]]] = {
            ADDED_PARTITIONS: self._add_partitions,
            RECREATION: self._recreate_topic,
            REPLICA_MOVES: self._move_replica,
            BACKUP: self._back_up,
            POLICIES: partial(policies.change, context),
            CONTINUOUS_BACKUP: self._back_up_continuously,
        }

    def close(self) -> None:
        """Remove the backups."""
        if self._backup_temp_dir is not None:
            self._backup_temp_dir.cleanup()

    async def set_up(self, task: ClientTask) -> None:
        """Create the topic, and then request the features that the cluster should reject."""
        context = self._context
        doubtful = [feature for feature in context.features if incompatible_pairs(feature, context.features)]
        context.features = [feature for feature in context.features if feature not in doubtful]
        if POLICIES in context.features:
            await policies.set_base_policy(context, task)
        await self._create_topic(task)
        for feature in doubtful:
            await self._try_enable_feature(task, feature)

    async def _try_enable_feature(self, task: ClientTask, feature: Feature) -> None:
        """Try to enable `feature` on the topic, and add it to the run's features if that succeeds.

        If the cluster rejects an incompatible feature, the error must name the conflicting setting.
        """
        context = self._context
        settings: dict[str, Any] = {**feature.topic_settings}
        try:
            await retry_until_done(lambda: task.client.admin.alter_topic(TOPIC, **settings))
        except (InvalidArgument, PreconditionFailed) as error:
            for pair in incompatible_pairs(feature, context.features):
                names = list(pair[0].topic_settings) or ["partitions"]
                if not any(name in error.message for name in names):
                    raise AssertionError(
                        f"the rejection names none of the conflicting settings {names}: {error}"
                    ) from error
                context.counts[pair_coverage_name(pair)] += 1
        else:
            context.features.append(feature)

    async def _create_topic(self, task: ClientTask) -> None:
        context = self._context
        plan = self._context.plan
        groups = context.queue_groups()
        settings: dict[str, Any] = {
            name: value for feature in context.features for name, value in feature.topic_settings.items()
        }
        if DEPTH_LIMIT in context.features:
            is_on_group = any(group.depth for group in groups.values())
            settings |= {"max_depth_records": 0} if is_on_group else {"overflow": plan.overflow}
        await retry_until_done(
            lambda: task.client.admin.create_topic(
                TOPIC,
                partitions=plan.partitions,
                replication_factor=context.cluster.plan.replication_factor,
                min_in_sync_replicas=context.cluster.plan.min_in_sync,
                queue_groups=groups,
                exist_ok=True,
                timeout_ms=5 * context.timeout_ms,
                **settings,
            )
        )

    async def _add_partitions(self, task: ClientTask) -> None:
        context = self._context
        partitions = context.plan.partitions + task.rng.randint(1, 2)
        await retry_until_done(
            lambda: task.client.admin.alter_topic(TOPIC, partitions=partitions, timeout_ms=5 * context.timeout_ms)
        )

    async def _recreate_topic(self, task: ClientTask) -> None:
        context = self._context

        async def delete() -> None:
            with suppress(UnknownTopic):  # an earlier attempt has deleted it
                await task.client.admin.delete_topic(TOPIC, timeout_ms=5 * context.timeout_ms)

        recreation = Request(invoked=context.now())
        context.oracle.recreations.append(recreation)
        await retry_until_done(delete)
        await self._create_topic(task)
        recreation.note_success(context.now())

    async def _move_replica(self, task: ClientTask) -> None:
        """Start a move. The number of attempts is limited, because the spare node may have been drained."""
        context = self._context
        rng = task.rng
        for _ in range(20):
            with context.oracle.tolerating_errors():
                topic = await task.client.admin.describe_topic(TOPIC, timeout_ms=context.timeout_ms)
                partition = rng.choice(topic.partitions)
                spare = [node for node in context.cluster.nodes if node not in partition.replicas]
                if spare:
                    source, target = rng.choice(partition.replicas), rng.choice(spare)
                    await task.client.cluster.move_replica(
                        TOPIC, partition.partition, source, target, timeout_ms=context.timeout_ms
                    )
                    return
            await asyncio.sleep(RETRY_PAUSE_S)

    async def _back_up(self, task: ClientTask) -> None:
        """Take backups, with the code of ``raftmq backup``, until one is complete."""
        context = self._context
        client = task.client
        for attempt in count():
            backup = Request(invoked=context.now())
            directory = self._backup_directory(str(attempt))
            with context.oracle.tolerating_errors():
                taking = BackupJob(client.backups, directory, context.wall_ms)
                if not (await taking.run("sim", client.cluster_id)).missing:
                    backup.note_success(context.now())
                    self.backups[BACKUP] = backup, directory
                    return
            await asyncio.sleep(RETRY_PAUSE_S)

    async def _back_up_continuously(self, task: ClientTask) -> None:
        directory = self._backup_directory("restore point")
        self.backups[CONTINUOUS_BACKUP] = await continuous_backup.run(self._context, task, directory), directory

    def _backup_directory(self, name: str) -> Path:
        self._backup_temp_dir = self._backup_temp_dir or TemporaryDirectory(prefix="raftmq-sim-")
        return Path(self._backup_temp_dir.name, name)

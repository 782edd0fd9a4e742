"""One generated switch to a standby cluster and back, and one restore of a backup.

    fill east ─> mirror under faults ─> promote west ─> back up east ─> compare west and the restored backup with east
              ─> fill west ─> mirror back under faults ─> promote east ─> compare east with west

All sleeps are in virtual time.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from random import Random

from raftmq.cli.commands.mirrors.mirror import _wait_for_comparison
from raftmq.cli.saved_records import FileArchive
from raftmq.errors import RaftmqError
from raftmq.mirror.destination import Destination
from raftmq.mirror.failback import Failback
from raftmq.mirror.findings import Finding, Kind
from raftmq.mirror.raftmq_source import RaftmqSource
from raftmq.mirror.runner import Mirror, MirrorOptions
from raftmq.mirror.source import MirrorError
from raftmq.node.backup.job import BackupJob
from tests.support.switch.comparison import differences, unreported
from tests.support.switch.observation import Observation, observe
from tests.support.switch.sites import SIZES, Site, restored_site, two_sites
from tests.support.switch.workload import SHORT_MS, Workload

STEPS = 20
FAULTS = 3
SETTLE_S = 4 * SHORT_MS / 1000
"""Long enough for elections, and then for short delays, leases and transactions to end."""
PROMOTE_WAIT_S = 60
LIMIT_S = 600


class MirrorProcess:
    """Runs ``raftmq mirror run '*'`` in a simulated process, under a supervisor."""

    def __init__(self, source: Site, standby: Site, *, skip_deleted: bool) -> None:
        self.warnings: dict[str, None] = {}
        self._source = source
        self._standby = standby
        self._options = MirrorOptions(["*"], skip_deleted=skip_deleted)

    def start(self) -> None:
        self._process = self._standby.sim.client_process("mirror")
        self._standby.sim.spawn(self._process, self._run(self._process))

    def kill(self) -> None:
        self._process.kill()

    async def _run(self, process) -> None:
        while True:
            source, standby = (
                site.sim.create_client_in_process(process, "mirror") for site in (self._source, self._standby)
            )
            try:
                async with source, standby:
                    return await Mirror(RaftmqSource(source), standby, self._options, self.warnings.setdefault).run()
            except (MirrorError, RaftmqError) as error:
                self.warnings[f"the mirror has exited: {error}"] = None
            await asyncio.sleep(1)


class Scenario:
    def __init__(self, seed: int) -> None:
        self.events: Counter[str] = Counter()
        self._seed = seed
        self._rng = Random(f"switch {seed}")
        self._workload = Workload(seed, self.events)

    def run(self, backup: Path) -> None:
        """Raise AssertionError if a copy differs from its source in a way that no promotion has reported."""
        with two_sites(self._seed) as (east, west):
            east.run(self._workload.declare(east))
            east.run(self._workload.run(east, STEPS), LIMIT_S)
            findings = east.run(self._switch(east, west), LIMIT_S)
            east.run(_back_up(east, backup))
            original = east.run(observe(east))
            self._check("the standby", original, west.run(observe(west)), findings)

            with restored_site(east, backup, self._rng.choice(SIZES)) as restored:
                restored.run(asyncio.sleep(SETTLE_S))
                copy = restored.run(observe(restored))
                self._check("the restored backup", original, copy)

            west.run(self._workload.run(west, STEPS), LIMIT_S)
            findings = west.run(self._switch_back(west, east, backup.parent), LIMIT_S)
            self._check("the old cluster", west.run(observe(west)), east.run(observe(east)), findings)

    def _check(self, name: str, source: Observation, copy: Observation, findings: Sequence[Finding] = ()) -> None:
        found = [f"{one.kind} {one.topic} {one.group}: {one.text}" for one in unreported(source, copy, findings)]
        reported = [f"reported: {one.kind}: {one.text}" for one in findings if one.text]
        assert not found, "\n".join([f"seed {self._seed}: {name} differs", *found, *reported])
        # Without this, a mirror could pass by reporting everything. Its count of finished messages is an upper bound.
        real = {Kind.ACKNOWLEDGEMENTS, *(one.kind for one in differences(source, copy))}
        invented = [one.text for one in findings if not one.is_limit and one.kind not in real]
        assert not invented, f"seed {self._seed}: clients of {name} do not observe {invented}"
        self.events.update(f"reported {one.kind}" for one in findings if not one.is_limit)
        self.events["kept offsets"] += sum(one.is_kept for one in differences(source, copy))
        for log in source.logs.values():
            self.events["compared records"] += len(log.records["grpc"])
            self.events["compared compacted partitions"] += log.is_compacted and len(log.records["grpc"]) < log.end
        for backlog in source.backlogs.values():
            self.events["compared messages"] += backlog.deliverable.total()
            self.events["compared delayed messages"] += backlog.delayed.total()
            self.events["compared dead letters"] += backlog.dead_letters.total()

    async def _switch_back(self, current: Site, old: Site, saved: Path) -> Sequence[Finding]:
        """Fail back as ``raftmq mirror failback`` does, and mirror in the other direction."""
        async with old.grpc() as client, current.grpc() as new:
            failback = Failback(RaftmqSource(new), client, FileArchive(saved))
            plan = await failback.plan(MirrorOptions(["*"]).is_topic_selected)
            assert not plan.refused
            for prepared in await failback.prepare(plan.topics):
                self.events["failed back in full" if prepared.full_copy_reason else "failed back in place"] += 1
                await failback.finish(prepared)
        return await self._switch(current, old)

    async def _switch(self, source: Site, standby: Site) -> Sequence[Finding]:
        """Mirror under load and faults, stop the applications, and promote. Return what the promotion reports."""
        mirror = MirrorProcess(source, standby, skip_deleted="deleted records" in self._workload.features)
        mirror.start()
        await asyncio.gather(self._workload.run(source, STEPS, 0.3), self._inject_faults(source, standby, mirror))
        await asyncio.sleep(SETTLE_S)
        await _until_due_messages_are_routed(source)
        async with standby.grpc() as client:
            verdict = await _wait_for_comparison(client, ["*"], ["all"], PROMOTE_WAIT_S)
            assert verdict.confirmation.is_confirmed, f"seed {self._seed}: the mirror is stuck: {list(mirror.warnings)}"
            for topic in verdict.confirmation.topics:
                await Destination(client).promote(topic.topic, topic.topic_id)
        await asyncio.sleep(2 * SHORT_MS / 1000)
        mirror.kill()
        return verdict.findings

    async def _inject_faults(self, source: Site, standby: Site, mirror: MirrorProcess) -> None:
        for _ in range(FAULTS):
            await asyncio.sleep(self._rng.uniform(0.1, 2.5))
            name, site = self._rng.choice(
                [("the mirror", None), ("a source node", source), ("a standby node", standby)]
            )
            self.events[f"killed {name}"] += 1
            if site is None:
                mirror.kill()
                await asyncio.sleep(self._rng.uniform(0, 2))
                mirror.start()
            else:
                node = self._rng.choice(list(site.sim.nodes.values()))
                node.kill()
                node.store.crash()
                await asyncio.sleep(self._rng.uniform(0, 2))
                site.sim.restart_if_stopped(node)


async def _until_due_messages_are_routed(site: Site) -> None:
    """A killed node may hold the lease of a delayed AMQP message. Both clusters would route that after the switch."""
    async with site.grpc() as client:
        for group in await client.queues.list_groups():
            while group.topic.endswith("raftmq.delayed"):
                _, partitions = await client.queues.describe_group(group.topic, group.group)
                if not any(counts.ready or counts.leased for counts in partitions):
                    break
                await asyncio.sleep(1)


async def _back_up(site: Site, directory: Path) -> None:
    async with site.grpc() as client:
        manifest = await BackupJob(client.backups, directory, site.process.clock.wall_ms).run("sim", client.cluster_id)
    assert not manifest.missing


def run_seed(seed: int, directory: Path) -> Counter[str]:
    """Run the scenario of a seed with its backup in `directory`, and return how often each event happened."""
    scenario = Scenario(seed)
    scenario.run(directory / f"backup-{seed}")
    return +scenario.events

"""Faults of clients, which are slow, killed, paused or cut off while the nodes stay healthy."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Sequence
from dataclasses import asdict
from typing import NamedTuple, Protocol

import grpc
import grpc.aio
import psutil

from raftmq.common.tls.client import open_channel
from raftmq.testing.chaos.fault_schema import SlowConsumers, StrikeApplication, StrikeWorkers
from raftmq.testing.chaos.fault_targets import TOPIC, Capabilities
from raftmq.testing.chaos.faults import network, proxy_probe
from raftmq.testing.chaos.faults.base import Fault, NotAsPlanned, ProxyFault
from raftmq.testing.chaos.faults.network import (
    probe_until_answered,
    require_proxies,
    required_silence_s,
    with_new_owner,
)
from raftmq.testing.chaos.faults.processes import are_gone, wait_until_stopped
from raftmq.testing.chaos.proxies import Toxic
from raftmq.v1 import broker_pb2, broker_pb2_grpc

ALL = 2**40
"""An effectively unlimited subscription credit, so that only the connection's flow control slows the node down."""
FIRST_SECONDS = 20.0


class _OpenSubscription(NamedTuple):
    call: grpc.aio.StreamStreamCall  # type: ignore[type-arg]
    partition: int
    next_offset: int


class SlowConsumersFault(Fault[SlowConsumers]):
    """Starts consumers that subscribe with unlimited credit and then stop reading.

    It uses the generated stubs, because the client library requests only what it consumes. The proof is how far each
    consumer lags behind the end of its partition when the fault ends.
    """

    words = "{plan.consumers} consumers that do not read"
    injected_by = "subscriptions that are not read"
    _channels: Sequence[grpc.aio.Channel] = ()
    _begun: Sequence[_OpenSubscription] = ()

    async def inject(self) -> None:
        config = self.run_context.topology.config
        partitions = await self.run_context.admin.list_offsets(TOPIC)
        addresses = itertools.cycle(str(config.node(node).client_address) for node in self.run_context.nodes)
        # Use a separate subchannel pool, or all consumers would share one connection.
        options = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
        tls = self.run_context.topology.tls
        self._channels = [open_channel(next(addresses), tls, options) for _ in range(self.plan.consumers)]
        chosen = itertools.cycle(bounds.partition for bounds in partitions)
        begun = await asyncio.gather(
            *(_subscribe_and_stall(channel, next(chosen)) for channel in self._channels), return_exceptions=True
        )
        self._begun = [client for client in begun if isinstance(client, _OpenSubscription)]
        self.proof.evidence["began"] = len(self._begun)
        if not self._begun:
            raise NotAsPlanned(f"none of the slow consumers could subscribe: {begun[0]!r}")

    async def heal(self) -> None:
        if self._channels:
            ends = {
                bounds.partition: bounds.high_watermark for bounds in await self.run_context.admin.list_offsets(TOPIC)
            }
            behind = [ends[client.partition] - client.next_offset for client in self._begun]
            self.proof.evidence["records_not_taken_each"] = [min(behind, default=0), max(behind, default=0)]
            self.proof.evidence["ended_by_the_node"] = sum(client.call.done() for client in self._begun)
            self.proof.fired = bool(behind) and min(behind) > 0
        for channel in self._channels:
            await channel.close(grace=None)


async def _subscribe_and_stall(channel: grpc.aio.Channel, partition: int) -> _OpenSubscription:
    """Subscribe to a partition with unlimited credit, read one response, and leave the rest unread."""
    call = broker_pb2_grpc.BrokerStub(channel).Subscribe()  # type: ignore[call-arg]
    subscription = broker_pb2.Subscription(topic=TOPIC, partition=partition, offset=0)
    await call.write(broker_pb2.SubscribeRequest(subscription=subscription, records=ALL, bytes=ALL))
    async with asyncio.timeout(FIRST_SECONDS):
        first = await call.read()
    if not isinstance(first, broker_pb2.SubscribeResponse):
        raise NotAsPlanned("the subscription ended before its first response")
    return _OpenSubscription(call, partition, first.next_offset)


# -- workers of queues and groups --------------------------------------------------------------------------------------


class ClientProcess(Protocol):
    """A client in a process that the run has started."""

    name: str

    @property
    def pid(self) -> int | None: ...
    async def kill(self) -> None: ...
    def revive(self) -> None: ...
    def pause(self) -> None: ...
    def resume(self) -> None: ...


class ClientProcessFault[StrikeT: (StrikeWorkers, StrikeApplication)](Fault[StrikeT]):
    """Kills, pauses or disconnects client processes. Their process state, or a probe of the cut link, confirms that the
    fault took effect.
    """

    _struck: Sequence[ClientProcess] = ()
    _toxics: tuple[Toxic, ...] = ()

    @classmethod
    def unavailable_reason(cls, plan: StrikeT, capabilities: Capabilities) -> str:
        return capabilities.why_no_proxies if plan.manner == "cut" else ""

    @property
    def subject(self) -> str:
        return ", ".join(process.name for process in self._struck) or f"{self.plan.count} workers"

    @property
    def title(self) -> str:
        return f"{'cut off' if self.plan.manner == 'cut' else self.plan.manner} {self.subject}"

    async def _kill_or_pause(self, processes: Sequence[ClientProcess]) -> None:
        """Kill or pause the client processes, as the fault specifies. For a network cut, only record which ones it
        hits.
        """
        self._struck = processes
        pids = self.proof.evidence["processes"] = {process.name: process.pid for process in processes}
        if self.plan.manner == "kill":
            await asyncio.gather(*(process.kill() for process in processes))
            self.proof.fired = are_gone(pids.values())
        elif self.plan.manner == "pause":
            for process in processes:
                process.pause()
            states = self.proof.evidence["states"] = await wait_until_stopped(pids)
            self.proof.fired = set(states.values()) == {psutil.STATUS_STOPPED}

    async def _cut_client_links(self, names: Sequence[str]) -> None:
        proxies = require_proxies(self.run_context)
        self.injected_by = ProxyFault.injected_by
        port, before = await probe_until_answered(self.run_context, names, pings=1)
        self._toxics = with_new_owner(
            network.black_hole_toxics((name, way) for name in names for way in (network.UP, network.DOWN))
        )
        await proxies.add(self._toxics)
        during = await proxy_probe.probe_port(port, required_silence_s(before), tls=self.run_context.topology.tls)
        self.proof.evidence |= {"before": asdict(before), "during": asdict(during)}
        self.proof.fired = before.answered_ms is not None and during.connected and during.answered_ms is None

    async def heal(self) -> None:
        if self.run_context.proxies is not None:
            await self.run_context.proxies.remove(self._toxics)
        for worker in self._struck:
            if self.plan.manner == "kill":
                worker.revive()
            elif self.plan.manner == "pause":
                worker.resume()


class DisruptWorkersFault(ClientProcessFault[StrikeWorkers]):
    async def inject(self) -> None:
        workers = self.run_context.worker_processes
        running = [worker for worker in workers.workers.values() if worker.pid is not None]
        if len(running) < self.plan.count:
            raise NotAsPlanned(f"too few workers are running for this fault: only {len(running)}")
        await self._kill_or_pause(self.run_context.rng.sample(running, self.plan.count))
        if self.plan.manner == "cut":
            await self._cut_client_links([link for worker in self._struck for link in workers.links(worker.name)])

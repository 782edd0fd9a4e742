"""A simulated duplex stream between two nodes, such as a queue link.

It is a TCP connection that one node has dialled, so only that direction of the link counts. Messages arrive in order.
Once one is lost, no later one arrives in its direction, and each end notices that at its own time.
"""

from __future__ import annotations

from collections import deque
from random import Random
from typing import TYPE_CHECKING

from raftmq.node.io_interfaces import DuplexReceiver
from raftmq.node.transport.route_table import Path
from raftmq.testing.sim.world.network import KEEPALIVE_MICROS, CutMode, Network

if TYPE_CHECKING:
    from raftmq.testing.sim.world.node import NodeProcess

RETRANSMIT_MICROS = 100_000
LISTENER_KEEPALIVE_MICROS = 25_000_000


class Connection:
    def __init__(self, network: Network, source: NodeProcess, target: NodeProcess, path: Path, rng: Random) -> None:
        self.network = network
        self.rng = rng
        self.is_broken = False
        self._link = source.number, target.number, path
        self.dialer = End(self, source)
        self.listener = End(self, target)
        self._schedule_ping()

    @property
    def cut(self) -> CutMode | None:
        return self.network.find_cut(*self._link)

    def _schedule_ping(self) -> None:
        self.network.after(self.rng.randint(*KEEPALIVE_MICROS), self._ping)

    def _ping(self) -> None:
        dialer = self.dialer
        listener = self.listener
        is_up = dialer.process.is_alive and listener.process.is_alive and not listener.process.is_paused
        if is_up and not (self.is_broken or self.cut or dialer.is_closed or listener.is_closed):
            self._schedule_ping()
        else:
            dialer.process.post(dialer.close)
            self.network.after(LISTENER_KEEPALIVE_MICROS, listener.process.post, listener.close)


class End:
    """One end of a connection. See ``io_interfaces.Duplex``."""

    def __init__(self, connection: Connection, process: NodeProcess) -> None:
        self.process = process
        self.receiver: DuplexReceiver | None = None
        self.is_closed = False
        self._connection = connection
        self._in_flight: deque[bytes | None] = deque()
        """What this end has sent. None closes the other end."""
        self._has_lost_data = False

    @property
    def has_room(self) -> bool:
        return not self.is_closed

    def send(self, message: bytes) -> None:
        if not self.is_closed:
            self._transmit(message)

    def close(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            self._transmit(None)
            if self.receiver is not None:
                self.receiver.on_closed()

    def _transmit(self, message: bytes | None) -> None:
        self._in_flight.append(message)
        self._connection.network.after_latency(self._deliver_oldest)

    def _deliver_oldest(self) -> None:
        connection = self._connection
        network = connection.network
        other = connection.listener if self is connection.dialer else connection.dialer
        if (cut := connection.cut) is CutMode.HOLD and not self._has_lost_data:
            network.after(RETRANSMIT_MICROS, self._deliver_oldest)
            return
        message = self._in_flight.popleft()
        if cut is not None or connection.rng.random() < network.conditions.call_loss:
            self._has_lost_data = connection.is_broken = True
        if cut is CutMode.REFUSE or (cut is None and network.find(other.process.number) is not other.process):
            network.after_latency(self.process.post, self.close)
        elif not self._has_lost_data:
            network.delivered += 1
            other.process.post(other.receive, message)

    def receive(self, message: bytes | None) -> None:
        if message is None:
            self.close()
        elif not self.is_closed and self.receiver is not None:
            self.receiver.on_message(message)

"""Client quotas on one node, enforced with token buckets that can go negative.

    request ──> in debt? ── yes ──> QUOTA_EXCEEDED, with the time until the debt is repaid
                   │ no
                   └──> charge one request and its bytes ──> serve ──> charge the response's bytes

A bucket holds at most one second of tokens. Debt is repaid before anything else is admitted, so a request of any size
passes eventually and the rate still holds. Quotas are cluster-wide, and each node grants the share that
``quota_shares`` gives it.

A read waits before it is served and never afterwards, so no lease runs while the node holds a message back. Its size is
limited to what the quota allows, so the debt exceeds half a second by at most one batch.

A call is charged on the node that received it, and not again if it is forwarded. Access, Admin and Cluster calls are
free, so operators cannot be locked out. None of this code runs while no quota is set.
"""

from __future__ import annotations

import asyncio
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from math import exp, inf
from typing import Any

from raftmq.common.ids import NodeId
from raftmq.common.rpc import READ_BYTES_DEFAULT, AnyRpc
from raftmq.core.metadata.quota import DEFAULT, ClientQuotaSet, is_client_id
from raftmq.errors import InvalidArgument, QuotaExceeded
from raftmq.node.broker.security.quota_shares import ASK_EVERY_S, QuotaKey, QuotaShares
from raftmq.node.controller.controller import Controller
from raftmq.node.io_interfaces import Forward
from raftmq.node.net.tls_sniffing import peer_host
from raftmq.node.scheduling.memory_budget import MemoryBudget

CLIENT_ID_METADATA = "raftmq-client-id"
REQUESTS, PRODUCE_BYTES, FETCH_BYTES = "requests_per_s", "produce_bytes_per_s", "fetch_bytes_per_s"
CLIENTS_MAX = 10_000
"""Maximum number of clients with buckets. Beyond it, the least recently seen clients' buckets are reset."""
READ_S = 0.5
"""A client that is not in debt may read at least as much as its quota allows in this time."""
AVERAGE_S = 2.0
"""The time constant of a bucket's moving average."""


class QuotaTokenBucket:
    """A token bucket that holds up to one second of tokens. It does no IO; times are monotonic seconds."""

    __slots__ = ("_refilled_at", "_tokens", "taken_per_s")

    def __init__(self, rate: float, now: float) -> None:
        self.taken_per_s = 0.0
        """A moving average, as of the last call of ``wait_s`` or ``take``."""
        self._tokens = max(1.0, rate)
        self._refilled_at = now

    def wait_s(self, rate: float, now: float) -> float:
        """Return the seconds until the balance is positive, or 0 if it is. `rate` is in tokens per second, above 0."""
        self._refill(rate, now)
        return 0.0 if self._tokens > 0 else max(0.001, -self._tokens / rate)

    @property
    def balance(self) -> float:
        """The number of tokens after the last call of ``wait_s`` or ``take``."""
        return self._tokens

    def take(self, amount: float, rate: float, now: float) -> None:
        """Take `amount` tokens, going into debt if necessary."""
        self._refill(rate, now)
        self._tokens -= amount
        self.taken_per_s += amount / AVERAGE_S

    def _refill(self, rate: float, now: float) -> None:
        self._tokens = min(max(1.0, rate), self._tokens + (now - self._refilled_at) * rate)
        self.taken_per_s *= exp((self._refilled_at - now) / AVERAGE_S)
        self._refilled_at = now


def _loop_time() -> float:
    return asyncio.get_running_loop().time()


class Quotas:
    """Tracks and enforces the quotas of all clients on this node. ``now`` returns monotonic seconds."""

    def __init__(
        self, controller: Controller, me: NodeId, forward: Forward, now: Callable[[], float] = _loop_time
    ) -> None:
        self.shares = QuotaShares(controller, me, forward, self._demand_for, now)
        self.refused: Counter[str] = Counter()
        """Requests refused with QUOTA_EXCEEDED, by the quota's name."""
        self.delayed: Counter[str] = Counter()
        """Counts of stream messages that a quota delayed."""
        self.held: OrderedDict[str, tuple[float, str]] = OrderedDict()
        """The throttled clients, each with the time of its last rejection or delay and the quota's name."""
        self._controller = controller
        self._now = now
        self._buckets: OrderedDict[str, tuple[ClientQuotaSet, dict[str, QuotaTokenBucket]]] = OrderedDict()

    @property
    def active(self) -> bool:
        return bool(self._controller.image.quotas)

    def admit(self, client: str, method: AnyRpc, size: int) -> None:
        """Charge a request of `size` bytes to the client's quotas. Raises QuotaExceeded."""
        self.check(client, method, _quotas_checked_for(method))
        self.charge_request(client, method, size)

    def check(self, client: str, method: AnyRpc, names: Sequence[str]) -> None:
        """Raise QuotaExceeded if the client has exceeded one of the quotas `names`."""
        quota, wait_s = self._longest_wait(client, method, names)
        if wait_s > 0:
            self.refused[quota] += 1
            self._note_throttled(client, quota)
            raise QuotaExceeded(
                f"client {client} has exceeded its quota {quota} on this node",
                retry_after_ms=int(wait_s * 1000) + 1,
                metadata={"client": client, "quota": quota},
            )

    def charge_response(self, client: str, method: AnyRpc, size: int) -> None:
        """Charge a response of `size` bytes to the client's fetch quota, if the method is a fetch."""
        if method.fetches:
            self.charge(client, FETCH_BYTES, size)

    def fetch_allowance(self, client: str) -> float:
        """Return how many bytes `client` may read now: 0 if it must wait, and infinity if it has no fetch quota."""
        if (limited := self._bucket(QuotaKey(client, FETCH_BYTES))) is None:
            return inf
        bucket, rate = limited
        return 0 if bucket.wait_s(rate, self._now()) else max(bucket.balance, READ_S * rate, 1)

    def limit_read(self, client: str, request: Any) -> bool:
        """Lower the ``max_bytes`` of a request that reads to the client's allowance, and return whether it changed."""
        if not self.active or "max_bytes" not in request.DESCRIPTOR.fields_by_name:
            return False
        if (allowance := self.fetch_allowance(client)) >= (request.max_bytes or READ_BYTES_DEFAULT):
            return False
        request.max_bytes = max(1, int(allowance))
        if getattr(request, "min_bytes", 0) > request.max_bytes:
            request.min_bytes = request.max_bytes
        return True

    async def wait_for_quota(
        self, client: str, method: AnyRpc, names: Sequence[str] = (), within_s: float = inf
    ) -> bool:
        """Wait until the quotas `names`, by default all that apply, allow a request. Return False after `within_s`."""
        names = names or _quotas_checked_for(method)
        quota, wait_s = self._longest_wait(client, method, names)
        if wait_s > 0:
            self.delayed[quota] += 1
            self._note_throttled(client, quota)
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + within_s
        while wait_s > 0 and (left_s := deadline_s - loop.time()) > 0:
            await asyncio.sleep(max(0.001, min(wait_s, left_s, 1.0)))  # quotas may have been raised meanwhile
            quota, wait_s = self._longest_wait(client, method, names)
        return not wait_s

    async def throttle_stream(
        self, requests: AsyncIterator[bytes], client: str, method: AnyRpc
    ) -> AsyncIterator[bytes]:
        """Yield the messages of a stream at the client's rate of requests. A debt of bytes delays none of them, because
        acknowledgements are among them.
        """
        async for data in requests:
            if self.active:
                await self.wait_for_quota(client, method, [REQUESTS])
                self.charge_request(client, method, 0)
            yield data
            del data  # the next one may be a long time in coming

    def recently_throttled(self, within_s: float) -> list[tuple[str, str]]:
        """Return (client, quota name) for the recently throttled clients, most recent first."""
        since = self._now() - within_s
        return [(client, quota) for client, (at, quota) in reversed(self.held.items()) if at >= since]

    def _note_throttled(self, client: str, quota: str) -> None:
        self.held[client] = self._now(), quota
        self.held.move_to_end(client)
        if len(self.held) > CLIENTS_MAX:
            self.held.popitem(last=False)

    def wait_s(self, client: str, method: AnyRpc) -> float:
        """Return the time until the client's quotas allow a request, which is 0 if they do now."""
        return self._longest_wait(client, method, _quotas_checked_for(method))[1]

    def charge_request(self, client: str, method: AnyRpc, size: int) -> None:
        """Charge a request of `size` bytes that the client's quotas have allowed."""
        if method.free:
            return
        self.charge(client, REQUESTS, 1)
        if method.produces:
            self.charge(client, PRODUCE_BYTES, size)

    def _longest_wait(self, client: str, method: AnyRpc, names: Sequence[str]) -> tuple[str, float]:
        """Return the exceeded quota for which the client must wait longest, and that wait in seconds, or ("", 0.0)."""
        worst = ("", 0.0)
        for name in () if method.free else names:
            if limited := self._bucket(key := QuotaKey(client, name)):
                bucket, rate = limited
                wait_s = min(
                    bucket.wait_s(rate, self._now()), ASK_EVERY_S if self.shares.is_about_to_change(key) else inf
                )
                worst = (name, wait_s) if wait_s > worst[1] else worst
        return worst

    def charge(self, client: str, name: str, amount: int) -> None:
        if limited := self._bucket(key := QuotaKey(client, name)):
            bucket, rate = limited
            now = self._now()
            bucket.take(amount, rate, now)
            self.shares.note_use(key, debt_s=bucket.wait_s(rate, now))

    def _demand_for(self, key: QuotaKey) -> float:
        """Return the fraction of a quota that its client wants on this node. A client in debt wants all of it."""
        if key.client not in self._buckets or (limited := self._bucket(key)) is None:
            return 0.0
        bucket, rate = limited
        return 1.0 if bucket.wait_s(rate, self._now()) else bucket.taken_per_s / rate * self.shares.share_of(key)

    def _bucket(self, key: QuotaKey) -> tuple[QuotaTokenBucket, float] | None:
        """Return the bucket of a quota and its rate on this node, or None if the client has no such quota."""
        quota = self._quota_of(key.client)
        if quota is None or not (limit := getattr(quota, key.name)):
            return None
        rate = limit * self.shares.share_of(key)
        buckets = self._buckets_of(key.client, quota)
        if key.name not in buckets:
            buckets[key.name] = QuotaTokenBucket(rate, self._now())
        return buckets[key.name], rate

    def _quota_of(self, client: str) -> ClientQuotaSet | None:
        quotas = self._controller.image.quotas
        return quotas.get(client) or next(filter(None, map(quotas.get, (*_other_names(client), DEFAULT))), None)

    def _buckets_of(self, client: str, quota: ClientQuotaSet) -> dict[str, QuotaTokenBucket]:
        """Return the client's buckets. Setting its quota, even to the same values, resets them and clears any debt."""
        cached = self._buckets.get(client)
        if cached is None or cached[0] is not quota:
            cached = self._buckets[client] = quota, {}
        self._buckets.move_to_end(client)
        if len(self._buckets) > CLIENTS_MAX:
            self._buckets.popitem(last=False)
        return cached[1]


class StreamAllowance:
    """Applies the client's quotas and the memory budget to the requests and responses of one stream."""

    def __init__(self, quotas: Quotas, budget: MemoryBudget, client: str, method: AnyRpc) -> None:
        self._quotas = quotas
        self._memory_budget = budget
        self._client = client
        self._method = method
        self._in_flight_bytes = 0
        self._write_lock = asyncio.Lock()

    async def wait_to_read(self) -> None:
        if self._quotas.active:
            await self._quotas.wait_for_quota(self._client, self._method, [FETCH_BYTES])

    def check_read(self) -> None:
        """Raise QuotaExceeded if ``wait_to_read`` would wait."""
        if self._quotas.active:
            self._quotas.check(self._client, self._method, [FETCH_BYTES])

    def limit_read(self, request: Any) -> None:
        self._quotas.limit_read(self._client, request)

    async def wait_to_write(self, size: int) -> None:
        """Wait until the client may write, and charge `size` bytes. Callers go on in order."""
        if self._quotas.active:
            async with self._write_lock:
                await self._quotas.wait_for_quota(self._client, self._method, [PRODUCE_BYTES])
                self._quotas.charge(self._client, PRODUCE_BYTES, size)

    def take(self, size: int) -> None:
        """Account for a new in-flight request of `size` bytes, or raise QuotaExceeded or MemoryPressure. This is for
        streams that reject a request over a limit instead of delaying it (``StreamHandler.refuses``).
        """
        self._memory_budget.check(size)
        if self._quotas.active:
            self._quotas.admit(self._client, self._method, size)
        self._memory_budget.take(size)
        self._in_flight_bytes += size

    def release(self, size: int) -> None:
        """Release the memory of answered requests that total `size` bytes."""
        self._memory_budget.release(size)
        self._in_flight_bytes -= size

    def end(self) -> None:
        """Release the memory of all requests still in flight, because the stream has ended."""
        self.release(self._in_flight_bytes)


def quota_client_name(metadata: Iterable[tuple[str, str | bytes]] | None, peer: str) -> str:
    """Return the client id in the call's metadata, or else "@" and the gRPC `peer` without its port.

    Raises InvalidArgument for a malformed client id.
    """
    for name, value in metadata or ():
        if name == CLIENT_ID_METADATA:
            if not isinstance(value, str) or not is_client_id(value):
                raise InvalidArgument(
                    "a client id must have 1 to 128 printable characters and no spaces", field=CLIENT_ID_METADATA
                )
            return value
    return f"@{peer.rpartition(':')[0] or peer}"


def client_name_for_host(host: str) -> str:
    """Return the name ("@" and the host) under which quotas apply to a client without a client id, on any listener."""
    return f"@{peer_host(host)}"


def _other_names(client: str) -> tuple[str, ...]:
    """Return the names that users type, or older releases stored, for a client that is known only by IP address."""
    if not client.startswith(("@ipv4:", "@ipv6:")):
        return ()
    host = client[len("@ipv4:") :].removeprefix("%5B").removesuffix("%5D")
    return host, f"@{host}", f"@ipv4:{host}"


def _quotas_checked_for(method: AnyRpc) -> tuple[str, ...]:
    """Return the quotas that are checked before a call of `method`.

    Acknowledgements and rejections skip the fetch quota, because their leases would expire while they wait.
    """
    if method.produces:
        return REQUESTS, PRODUCE_BYTES
    if method.fetches:
        return REQUESTS, FETCH_BYTES
    return (REQUESTS,)

"""Provides blocking wrappers for the administration APIs, such as ``client.sync.admin``, and for queue messages.

Each method is listed explicitly, so that type checkers and editors know its parameters and its return type.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine, Generator, Iterable
from contextlib import AbstractAsyncContextManager
from functools import wraps
from typing import (
    TYPE_CHECKING,
    Any,
    ClassVar,
    Concatenate,
    NoReturn,
    Protocol,
    Self,
    cast,
)

from raftmq.client.admin.access_rules import Users
from raftmq.client.admin.cluster import Cluster
from raftmq.client.admin.connections import Connections
from raftmq.client.admin.exchanges import Exchanges
from raftmq.client.admin.groups import Groups
from raftmq.client.admin.monitoring import Monitoring
from raftmq.client.admin.plans import Plans
from raftmq.client.admin.policies import Policies
from raftmq.client.admin.queues import Queues
from raftmq.client.admin.topics import Admin
from raftmq.client.admin.transactions import Transactions
from raftmq.client.client import Client
from raftmq.client.net.event_loop import LoopThread
from raftmq.client.queues.message import QueueMessage
from raftmq.client.tracing import processing


class BlockingWrapper(Protocol):
    """The base class of blocking objects that wrap an object of the asynchronous client."""

    @property
    def _inner(self) -> Any: ...

    @property
    def _run(self) -> Callable[[Coroutine[Any, Any, Any]], Any]:
        """The function that runs a coroutine on the client's event loop thread and blocks until it returns. Raises
        RuntimeError if this object is not open.
        """


def waited[**P, R](method: Callable[Concatenate[Any, P], Coroutine[Any, Any, R]]) -> Callable[Concatenate[Any, P], R]:
    """Return a blocking method that calls `method` on the wrapped asynchronous object and waits for its result."""

    @wraps(method)
    def call(outer: BlockingWrapper, /, *args: P.args, **kwargs: P.kwargs) -> R:
        run = outer._run
        return cast(R, run(method(outer._inner, *args, **kwargs)))

    return call


class Facade[Block: AbstractAsyncContextManager[Any]]:
    """The base class of blocking producers and consumers, which open and close on the client's event loop."""

    _what: ClassVar[str]

    def __init__(self, thread: LoopThread, inner: Block) -> None:
        self._client_thread = thread
        self._inner: Block = inner
        self._was_opened = self._open = False

    @property
    def _thread(self) -> LoopThread:
        """The client's event loop thread. Raises RuntimeError if this object was never opened."""
        if not self._was_opened:
            raise RuntimeError(f"the {self._what} is not open: use it inside `with`")
        return self._client_thread

    @property
    def _run(self) -> Callable[[Coroutine[Any, Any, Any]], Any]:
        return self._thread.run

    def open(self) -> Self:
        """Open this object without a ``with`` block. Call `close` when you are done."""
        return self.__enter__()

    def __enter__(self) -> Self:
        self._was_opened = True  # set before opening: callbacks may be called at once
        try:
            self._client_thread.run(self._inner.__aenter__())
        except BaseException:
            self._was_opened = False
            raise
        self._open = True
        return self

    def __exit__(self, *raised: Any) -> None:
        self._open = False
        if self._client_thread.is_here:  # else this is a child after fork(), and the parent still uses the object
            self._client_thread.run(self._inner.__aexit__(*raised))

    def close(self) -> None:
        """Close this object, as leaving its ``with`` block does."""
        self.__exit__(None, None, None)


def eager[Inner](inner: Inner, name: str, thread: LoopThread) -> Inner:
    """Wrap an asynchronous API so that a call runs at once, whether or not anything awaits its result.

    On the client's own thread, which must not block, a call returns an ordinary coroutine.
    """
    return cast(Inner, _EagerProxy(inner, name, thread))


class _Finished[R](Coroutine[Any, Any, R]):
    """A coroutine that only returns a known result. Unlike a native one, it may go unawaited without a warning."""

    def __init__(self, result: R) -> None:
        self._result = result

    def send(self, value: object, /) -> NoReturn:
        raise StopIteration(self._result)

    def throw(self, error: Any, /, *_: Any) -> NoReturn:
        raise error

    def close(self) -> None:
        pass

    def __await__(self) -> Generator[Any, None, R]:
        yield from ()
        return self._result


class _EagerProxy:
    def __init__(self, inner: object, name: str, thread: LoopThread) -> None:
        self._inner = inner
        self._name = name
        self._thread = thread

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._inner, name)
        if not inspect.iscoroutinefunction(attribute):
            return attribute

        @wraps(attribute)
        def call(*args: Any, **kwargs: Any) -> Any:
            work = attribute(*args, **kwargs)
            return work if self._thread.is_current else _Finished(self._thread.run(work))

        return call

    def __dir__(self) -> Iterable[str]:
        return dir(self._inner)

    def __repr__(self) -> str:
        return f"<client.{self._name}>"


class _BlockingApi[Inner]:
    """The base class of the blocking administration APIs."""

    def __init__(self, inner: Inner, thread: LoopThread) -> None:
        self._inner = inner
        self._run = thread.run

    def __repr__(self) -> str:
        return f"<client.sync.{type(self._inner).__name__.lower()}>"


class BlockingAdmin(_BlockingApi[Admin]):
    """The blocking version of `Admin`, available as ``client.sync.admin``."""

    create_topic = waited(Admin.create_topic)
    create_topics = waited(Admin.create_topics)
    alter_topic = waited(Admin.alter_topic)
    delete_topic = waited(Admin.delete_topic)
    delete_records = waited(Admin.delete_records)
    list_topics = waited(Admin.list_topics)
    describe_topic = waited(Admin.describe_topic)
    describe_producers = waited(Admin.describe_producers)
    create_virtual_host = waited(Admin.create_virtual_host)
    alter_virtual_host = waited(Admin.alter_virtual_host)
    delete_virtual_host = waited(Admin.delete_virtual_host)
    list_virtual_hosts = waited(Admin.list_virtual_hosts)
    set_quota = waited(Admin.set_quota)
    delete_quota = waited(Admin.delete_quota)
    list_quotas = waited(Admin.list_quotas)
    add_rules = waited(Admin.add_rules)
    remove_rules = waited(Admin.remove_rules)
    disable_acls = waited(Admin.disable_acls)
    list_rules = waited(Admin.list_rules)
    grant_role = waited(Admin.grant_role)


class BlockingCluster(_BlockingApi[Cluster]):
    """The blocking version of `Cluster`, available as ``client.sync.cluster``."""

    describe = waited(Cluster.describe)
    survey = waited(Cluster.survey)
    nodes = waited(Cluster.nodes)
    server_info = waited(Cluster.server_info)
    list_replicas = waited(Cluster.list_replicas)
    transfer_leader = waited(Cluster.transfer_leader)
    add_node = waited(Cluster.add_node)
    drain_node = waited(Cluster.drain_node)
    remove_node = waited(Cluster.remove_node)
    repair_node = waited(Cluster.repair_node)
    move_replica = waited(Cluster.move_replica)
    change_replication_factor = waited(Cluster.change_replication_factor)
    raise_version = waited(Cluster.raise_version)
    operation = waited(Cluster.operation)
    operations = waited(Cluster.operations)
    cancel_operation = waited(Cluster.cancel_operation)
    wait = waited(Cluster.wait)
    balance = waited(Cluster.balance)
    recover = waited(Cluster.recover)
    restore_lost_records = waited(Cluster.restore_lost_records)
    give_up_lost_records = waited(Cluster.give_up_lost_records)


class BlockingExchanges(_BlockingApi[Exchanges]):
    """The blocking version of `Exchanges`, available as ``client.sync.exchanges``."""

    declare = waited(Exchanges.declare)
    delete = waited(Exchanges.delete)
    bind = waited(Exchanges.bind)
    unbind = waited(Exchanges.unbind)
    list = waited(Exchanges.list)
    trace = waited(Exchanges.trace)

    @property
    def version(self) -> int:
        return self._inner.version


class BlockingGroups(_BlockingApi[Groups]):
    """The blocking version of `Groups`, available as ``client.sync.groups``."""

    list = waited(Groups.list)
    describe = waited(Groups.describe)
    committed = waited(Groups.committed)
    commit_offsets = waited(Groups.commit_offsets)
    reset = waited(Groups.reset)
    delete = waited(Groups.delete)
    delete_offsets = waited(Groups.delete_offsets)


class BlockingConnections(_BlockingApi[Connections]):
    """The blocking version of `Connections`, available as ``client.sync.connections``."""

    list = waited(Connections.list)
    close = waited(Connections.close)


class BlockingMonitoring(_BlockingApi[Monitoring]):
    """The blocking version of `Monitoring`, available as ``client.sync.monitoring``."""

    explain_cluster = waited(Monitoring.explain_cluster)
    explain_partition = waited(Monitoring.explain_partition)
    explain_group = waited(Monitoring.explain_group)
    explain_queue = waited(Monitoring.explain_queue)
    explain_node = waited(Monitoring.explain_node)
    explain_operation = waited(Monitoring.explain_operation)
    topic_size = waited(Monitoring.topic_size)
    trace_record = waited(Monitoring.trace_record)
    search_records = waited(Monitoring.search_records)


class BlockingPlans(_BlockingApi[Plans]):
    """The blocking version of `Plans`, available as ``client.sync.plans``."""

    make = waited(Plans.make)
    apply = waited(Plans.apply)


class BlockingPolicies(_BlockingApi[Policies]):
    """The blocking version of `Policies`, available as ``client.sync.policies``."""

    set = waited(Policies.set)
    delete = waited(Policies.delete)
    list = waited(Policies.list)


class BlockingQueues(_BlockingApi[Queues]):
    """The blocking version of `Queues`, available as ``client.sync.queues``."""

    set_group = waited(Queues.set_group)
    alter_group = waited(Queues.alter_group)
    delete_group = waited(Queues.delete_group)
    list_groups = waited(Queues.list_groups)
    list_temporary = waited(Queues.list_temporary)
    describe_group = waited(Queues.describe_group)
    peek = waited(Queues.peek)
    receive = waited(Queues.receive)
    settle = waited(Queues.settle)
    extend = waited(Queues.extend)
    redrive = waited(Queues.redrive)
    drop_parked = waited(Queues.drop_parked)
    find_processed = waited(Queues.find_processed)
    move_back = waited(Queues.move_back)
    purge = waited(Queues.purge)
    seek = waited(Queues.seek)
    resume = waited(Queues.resume)
    cancel_scheduled = waited(Queues.cancel_scheduled)


class BlockingTransactions(_BlockingApi[Transactions]):
    """The blocking version of `Transactions`, available as ``client.sync.transactions``."""

    list = waited(Transactions.list)
    describe = waited(Transactions.describe)
    abort = waited(Transactions.abort)


class BlockingUsers(_BlockingApi[Users]):
    """The blocking version of `Users`, available as ``client.sync.users``."""

    add = waited(Users.add)
    set_password = waited(Users.set_password)
    set_verifiers = waited(Users.set_verifiers)
    delete = waited(Users.delete)
    add_key = waited(Users.add_key)
    withdraw_key = waited(Users.withdraw_key)
    list_keys = waited(Users.list_keys)
    list = waited(Users.list)
    who_am_i = waited(Users.who_am_i)


class WaitingParts:
    """Groups the blocking administration APIs as ``client.sync``. Each method waits for its result and returns it."""

    def __init__(self, client: Client, thread: LoopThread) -> None:
        self.admin = BlockingAdmin(client.admin, thread)
        self.cluster = BlockingCluster(client.cluster, thread)
        self.exchanges = BlockingExchanges(client.exchanges, thread)
        self.groups = BlockingGroups(client.groups, thread)
        self.connections = BlockingConnections(client.connections, thread)
        self.monitoring = BlockingMonitoring(client.monitoring, thread)
        self.plans = BlockingPlans(client.plans, thread)
        self.policies = BlockingPolicies(client.policies, thread)
        self.queues = BlockingQueues(client.queues, thread)
        self.transactions = BlockingTransactions(client.transactions, thread)
        self.users = BlockingUsers(client.users, thread)


class BlockingMessage:
    """A queue message with the fields and methods of `QueueMessage`, whose methods block.

    In a coroutine that runs on the client's own thread, await the methods as you would those of `QueueMessage`.
    """

    topic: str
    group: str
    partition: int
    offset: int
    token: bytes
    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes], ...]
    timestamp_ms: int | None
    append_time_ms: int
    first_delivery_time_ms: int | None
    time_ms: int
    attempt: int
    failures: int
    is_settled: bool
    lease_left_ms: int

    ack = waited(QueueMessage.ack)
    ack_and_publish = waited(QueueMessage.ack_and_publish)
    release = waited(QueueMessage.release)
    retry = waited(QueueMessage.retry)
    park = waited(QueueMessage.park)
    extend = waited(QueueMessage.extend)

    def __init__(self, thread: LoopThread, inner: QueueMessage) -> None:
        self._thread = thread
        self._inner = inner

    @property
    def inner(self) -> QueueMessage:
        """The wrapped asynchronous `QueueMessage`. Use it only on the client's event loop thread."""
        return self._inner

    @property
    def _run(self) -> Callable[[Coroutine[Any, Any, Any]], Any]:
        return (lambda work: work) if self._thread.is_current else self._thread.run

    if not TYPE_CHECKING:  # the fields are declared above

        def __getattr__(self, name: str) -> Any:
            return getattr(self._inner, name)

    def __dir__(self) -> Iterable[str]:
        return {*super().__dir__(), *type(self).__annotations__}

    def __repr__(self) -> str:
        return repr(self._inner)

    def __enter__(self) -> Self:
        self._processing = processing(self._inner)  # trace in this thread, where the application runs
        self._processing.__enter__()
        return self

    def __exit__(self, *raised: Any) -> None:
        self._processing.__exit__(*raised)
        self._thread.run(self._inner.__aexit__(*raised))

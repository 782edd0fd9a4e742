"""Provides blocking wrappers for the administration APIs, such as ``client.sync.admin``.

Each method is listed explicitly, so that type checkers and editors know its parameters and its return type.
"""

from __future__ import annotations

import inspect
from collections.abc import Coroutine, Generator, Iterable
from functools import wraps
from typing import (
    Any,
    NoReturn,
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
from raftmq.client.blocking.facade import waited
from raftmq.client.blocking.loop_thread import LoopThread
from raftmq.client.client import Client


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
    apply_definitions = waited(Admin.apply_definitions)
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
    roles = waited(Users.roles)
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

"""Exports, applies and removes the definitions of a raftmq cluster: its metadata other than topics and queue groups.

An item is the API's own message, without counters. Two items are compared as whole messages, so a field that is added
to the API shows up as a difference until it is applied here.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Hashable
from contextlib import suppress

from raftmq.common import rpc_methods
from raftmq.common.virtual_hosts import VirtualHost, prefix_of
from raftmq.core.metadata.policy_definitions import CLASSIC
from raftmq.errors import NotFound, PreconditionFailed
from raftmq.mirror.connection import MirrorConnection
from raftmq.mirror.findings import Kind
from raftmq.v1 import access_pb2, admin_pb2, exchanges_pb2, rules_pb2


class DefinitionKind[Item](ABC):
    """One kind of definition. Its methods raise RaftmqError."""

    kind: Kind

    @abstractmethod
    async def export(self, cluster: MirrorConnection) -> dict[Hashable, Item]:
        """Return the items that the caller may see, by their identity."""

    @abstractmethod
    async def apply(self, cluster: MirrorConnection, item: Item, present: Item | None) -> None:
        """Create `item`, or make the item `present` equal to it."""

    @abstractmethod
    async def remove(self, cluster: MirrorConnection, item: Item) -> None: ...

    @abstractmethod
    def title(self, item: Item) -> str: ...

    def prefix(self, item: Item) -> str | None:
        """Return the prefix of the item's virtual host, or None if it belongs to the whole cluster."""
        return None


class VirtualHosts(DefinitionKind[admin_pb2.VirtualHost]):
    kind = Kind.VIRTUAL_HOSTS

    async def export(self, cluster: MirrorConnection) -> dict[Hashable, admin_pb2.VirtualHost]:
        listed = await cluster.read(rpc_methods.LIST_VIRTUAL_HOSTS, admin_pb2.ListVirtualHostsRequest())
        for vhost in listed.virtual_hosts:
            vhost.topics = vhost.exchanges = 0
            vhost.default_queue_type = vhost.default_queue_type or CLASSIC
        return {vhost.name: vhost for vhost in listed.virtual_hosts}

    async def apply(
        self, cluster: MirrorConnection, item: admin_pb2.VirtualHost, present: admin_pb2.VirtualHost | None
    ) -> None:
        if present is None:
            request = admin_pb2.CreateVirtualHostRequest(name=item.name)
            await cluster.write(rpc_methods.CREATE_VIRTUAL_HOST, request)
        if present is not None or item.default_queue_type != CLASSIC:
            altered = admin_pb2.AlterVirtualHostRequest(name=item.name, default_queue_type=item.default_queue_type)
            await cluster.write(rpc_methods.ALTER_VIRTUAL_HOST, altered)

    async def remove(self, cluster: MirrorConnection, item: admin_pb2.VirtualHost) -> None:
        request = admin_pb2.DeleteVirtualHostRequest(name=item.name)  # not forced, so it keeps the copies of its topics
        await cluster.write(rpc_methods.DELETE_VIRTUAL_HOST, request)

    def title(self, item: admin_pb2.VirtualHost) -> str:
        return f"virtual host {item.name}"

    def prefix(self, item: admin_pb2.VirtualHost) -> str:
        return item.prefix


class Exchanges(DefinitionKind[exchanges_pb2.ExchangeInfo]):
    kind = Kind.EXCHANGES

    async def export(self, cluster: MirrorConnection) -> dict[Hashable, exchanges_pb2.ExchangeInfo]:
        request = exchanges_pb2.ListExchangesRequest(brief=True)
        listed = await cluster.read(rpc_methods.LIST_EXCHANGES, request)
        return {exchange.name: exchange for exchange in listed.exchanges}

    async def apply(
        self, cluster: MirrorConnection, item: exchanges_pb2.ExchangeInfo, present: exchanges_pb2.ExchangeInfo | None
    ) -> None:
        request = exchanges_pb2.DeclareExchangeRequest(
            name=item.name, kind=item.kind, alternate_exchange=item.alternate_exchange, label=item.label, brief=True
        )
        if present is not None:
            if (present.kind, present.alternate_exchange) == (item.kind, item.alternate_exchange):
                request.replaced_label = present.label
            else:  # Neither can be altered. The next pass restores the bindings.
                await self.remove(cluster, present)
        await cluster.write(rpc_methods.DECLARE_EXCHANGE, request)

    async def remove(self, cluster: MirrorConnection, item: exchanges_pb2.ExchangeInfo) -> None:
        request = exchanges_pb2.DeleteExchangeRequest(name=item.name, force=True)
        await cluster.write(rpc_methods.DELETE_EXCHANGE, request)

    def title(self, item: exchanges_pb2.ExchangeInfo) -> str:
        return f"exchange {item.name}"

    def prefix(self, item: exchanges_pb2.ExchangeInfo) -> str:
        return prefix_of(item.name)


class Bindings(DefinitionKind[exchanges_pb2.BindRequest]):
    """The bindings of all exchanges, which include SNS subscriptions."""

    kind = Kind.BINDINGS

    async def export(self, cluster: MirrorConnection) -> dict[Hashable, exchanges_pb2.BindRequest]:
        listed = await cluster.read(rpc_methods.LIST_EXCHANGES, exchanges_pb2.ListExchangesRequest())
        requests: dict[Hashable, exchanges_pb2.BindRequest] = {}
        for exchange in listed.exchanges:
            for binding in exchange.bindings:
                binding.headers.sort(key=lambda header: header.name)
                item = exchanges_pb2.BindRequest(exchange=exchange.name, binding=binding, brief=True)
                requests[item.SerializeToString(deterministic=True)] = item
        return requests

    async def apply(
        self, cluster: MirrorConnection, item: exchanges_pb2.BindRequest, present: exchanges_pb2.BindRequest | None
    ) -> None:
        await cluster.write(rpc_methods.BIND, item)

    async def remove(self, cluster: MirrorConnection, item: exchanges_pb2.BindRequest) -> None:
        request = exchanges_pb2.UnbindRequest(exchange=item.exchange, binding=item.binding, brief=True)
        await cluster.write(rpc_methods.UNBIND, request)

    def title(self, item: exchanges_pb2.BindRequest) -> str:
        key = f" with the key {item.binding.routing_key!r}" if item.binding.routing_key else ""
        return f"the binding from {item.exchange} to {item.binding.topic or item.binding.exchange}{key}"

    def prefix(self, item: exchanges_pb2.BindRequest) -> str:
        return prefix_of(item.exchange)


class Policies(DefinitionKind[admin_pb2.Policy]):
    kind = Kind.POLICIES

    async def export(self, cluster: MirrorConnection) -> dict[Hashable, admin_pb2.Policy]:
        listed = await cluster.read(rpc_methods.LIST_POLICIES, admin_pb2.ListPoliciesRequest())
        return {(self.prefix(policy), policy.name, policy.is_operator): policy for policy in listed.policies}

    async def apply(self, cluster: MirrorConnection, item: admin_pb2.Policy, present: admin_pb2.Policy | None) -> None:
        await cluster.write(rpc_methods.SET_POLICY, admin_pb2.SetPolicyRequest(policy=item))

    async def remove(self, cluster: MirrorConnection, item: admin_pb2.Policy) -> None:
        request = admin_pb2.DeletePolicyRequest(vhost=item.vhost, name=item.name, is_operator=item.is_operator)
        await cluster.write(rpc_methods.DELETE_POLICY, request)

    def title(self, item: admin_pb2.Policy) -> str:
        noun = "operator policy" if item.is_operator else "policy"
        return f"{noun} {item.name} of virtual host {VirtualHost(item.vhost).name}"

    def prefix(self, item: admin_pb2.Policy) -> str:
        return VirtualHost(item.vhost).prefix


class Users(DefinitionKind[access_pb2.User]):
    """The users that have a password, with its verifiers."""

    kind = Kind.USERS

    async def export(self, cluster: MirrorConnection) -> dict[Hashable, access_pb2.User]:
        request = access_pb2.ListUsersRequest(include_verifiers=True)
        listed = await cluster.read(rpc_methods.LIST_USERS, request)
        for user in listed.users:
            user.verifiers.sort(key=lambda verifier: verifier.mechanism)
        return {user.name: user for user in listed.users if user.verifiers}

    async def apply(self, cluster: MirrorConnection, item: access_pb2.User, present: access_pb2.User | None) -> None:
        if len(item.verifiers) == len(item.scram_credentials):
            kept = {verifier.mechanism for verifier in item.verifiers}
            dropped = [
                credential.mechanism
                for credential in (present or item).scram_credentials
                if credential.mechanism not in kept
            ]
            altered = access_pb2.AlterScramCredentialsRequest(
                name=item.name, verifiers=item.verifiers, deleted_mechanisms=dropped
            )
            await cluster.write(rpc_methods.ALTER_SCRAM_CREDENTIALS, altered)
        else:  # A password hash from RabbitMQ is no SCRAM credential.
            request = access_pb2.SetUserRequest(name=item.name, verifiers=item.verifiers, replace=present is not None)
            await cluster.write(rpc_methods.SET_USER, request)

    async def remove(self, cluster: MirrorConnection, item: access_pb2.User) -> None:
        await cluster.write(rpc_methods.DELETE_USER, access_pb2.DeleteUserRequest(name=item.name))

    def title(self, item: access_pb2.User) -> str:
        return f"user {item.name}"


class AccessKeys(DefinitionKind[access_pb2.AccessKey]):
    """The access keys of SQS and SNS clients. Their secrets are derived from a seed file, which no call reveals, so the
    operator must copy that. The field `seed` of an item is 1 if the node that listed it has its seed, and otherwise 0.
    """

    kind = Kind.ACCESS_KEYS

    async def export(self, cluster: MirrorConnection) -> dict[Hashable, access_pb2.AccessKey]:
        listed = await cluster.read(rpc_methods.LIST_ACCESS_KEYS, access_pb2.ListAccessKeysRequest())
        for key in listed.keys:
            key.seed = min(key.seed, 1)
        return {key.key_id: key for key in listed.keys}

    async def apply(
        self, cluster: MirrorConnection, item: access_pb2.AccessKey, present: access_pb2.AccessKey | None
    ) -> None:
        if present is None:
            await cluster.write(rpc_methods.CREATE_ACCESS_KEY, access_pb2.CreateAccessKeyRequest(copy=item))
        elif item.seed and not present.seed:
            raise PreconditionFailed(
                "this cluster lacks its seed: append the source's certs/access.seed to that file on all nodes here"
            )

    async def remove(self, cluster: MirrorConnection, item: access_pb2.AccessKey) -> None:
        request = access_pb2.DeleteAccessKeyRequest(key_id=item.key_id)
        with suppress(NotFound):  # it was deleted with its user
            await cluster.write(rpc_methods.DELETE_ACCESS_KEY, request)

    def title(self, item: access_pb2.AccessKey) -> str:
        return f"access key {item.key_id} of user {item.user}"


class Acls(DefinitionKind[rules_pb2.AccessRule]):
    kind = Kind.ACLS

    async def export(self, cluster: MirrorConnection) -> dict[Hashable, rules_pb2.AccessRule]:
        request = rules_pb2.ListRulesRequest(include_bindings=True)
        listed = await cluster.read(rpc_methods.LIST_RULES, request)
        return {(rule.user, rule.resource, rule.name): rule for rule in listed.rules}

    async def apply(
        self, cluster: MirrorConnection, item: rules_pb2.AccessRule, present: rules_pb2.AccessRule | None
    ) -> None:
        await cluster.write(rpc_methods.ADD_RULES, rules_pb2.AddRulesRequest(rules=[item]))
        if present is not None:
            surplus = rules_pb2.AccessRule(user=item.user, resource=item.resource, name=item.name)
            surplus.allow.extend(operation for operation in present.allow if operation not in item.allow)
            surplus.deny.extend(operation for operation in present.deny if operation not in item.deny)
            if surplus.allow or surplus.deny:
                await self.remove(cluster, surplus)

    async def remove(self, cluster: MirrorConnection, item: rules_pb2.AccessRule) -> None:
        await cluster.write(rpc_methods.REMOVE_RULES, rules_pb2.RemoveRulesRequest(rules=[item]))

    def title(self, item: rules_pb2.AccessRule) -> str:
        resource = rules_pb2.ResourceKind.Name(item.resource).removeprefix("RESOURCE_KIND_").lower()
        return f"the ACL for {item.user} on {resource} {item.name}"


class Quotas(DefinitionKind[admin_pb2.Quota]):
    kind = Kind.QUOTAS

    async def export(self, cluster: MirrorConnection) -> dict[Hashable, admin_pb2.Quota]:
        listed = await cluster.read(rpc_methods.LIST_QUOTAS, admin_pb2.ListQuotasRequest())
        return {quota.client_id: quota for quota in listed.quotas}

    async def apply(self, cluster: MirrorConnection, item: admin_pb2.Quota, present: admin_pb2.Quota | None) -> None:
        await cluster.write(rpc_methods.SET_QUOTA, admin_pb2.SetQuotaRequest(quota=item))

    async def remove(self, cluster: MirrorConnection, item: admin_pb2.Quota) -> None:
        await cluster.write(rpc_methods.DELETE_QUOTA, admin_pb2.DeleteQuotaRequest(client_id=item.client_id))

    def title(self, item: admin_pb2.Quota) -> str:
        return f"the quota of client {item.client_id}" if item.client_id else "the default quota"

"""Authentication, authorization and quotas of an AMQP connection.

Users, passwords and ACLs are those of the cluster. Every queue, durable or transient, is authorized as the topic of the
same name, and each method needs the permissions of the corresponding broker call.
"""

from __future__ import annotations

import base64
from collections.abc import Container, Sequence

from google.protobuf.message import Message

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Operation, Resource
from raftmq.common.auth.principals import Caller
from raftmq.common.rpc import Method
from raftmq.common.virtual_hosts import DEFAULT_VHOST, VirtualHost
from raftmq.core.metadata import incarnations, virtual_hosts
from raftmq.errors import PermissionDenied, RaftmqError, Unauthenticated
from raftmq.node.client_context import FETCH_BYTES, ClientContext
from raftmq.protocols.amqp.permissions import Permission, to_bind_private_queue
from raftmq.protocols.amqp.queue_registry import is_generated_name
from raftmq.protocols.amqp.shared_state import AmqpContext
from raftmq.protocols.amqp.wire import field_tables
from raftmq.protocols.amqp.wire.errors import AmqpError, Code
from raftmq.protocols.sasl import PLAIN, parse_plain

AMQPLAIN = "AMQPLAIN"
EXTERNAL = "EXTERNAL"
CATCH_UP_MS = 500
METHOD_S = 60.0
"""The time for one AMQP method, retries included. It is long because the only way to report a failure is to close the
connection."""
_USES = (
    (Resource.TOPIC, Operation.READ),
    (Resource.BINDING, Operation.READ),
    (Resource.TOPIC, Operation.WRITE),
    (Resource.EXCHANGE, Operation.WRITE),
)


class AmqpSession(ClientContext):
    """The authentication state, virtual host and broker access of one AMQP connection. `caller` is the principal of the
    client's certificate.
    """

    def __init__(self, context: AmqpContext, host: str, caller: Caller, *, accepts_passwords: bool) -> None:
        super().__init__(context.node, context.call_counts, host, caller)
        self._context = context
        self._accepts_passwords = accepts_passwords
        self._certificate_caller = caller
        self._password_version: int | None = None
        self.login = ""
        """The user name that the client gave, or the one in its certificate."""
        self.vhost = DEFAULT_VHOST
        """The virtual host in which the client's names are resolved."""
        self._vhost_incarnation: int | None = 0
        self.private_bindings: set[str] = set()
        """The exchanges to which the client has bound a queue that it may read without a permission."""

    # -- authentication ----------------------------------------------------------------------------------------------

    @property
    def sasl_mechanisms(self) -> Sequence[str]:
        return (PLAIN, AMQPLAIN, EXTERNAL) if self._certificate_caller.name else (PLAIN, AMQPLAIN)

    async def authenticate(self, mechanism: str, response: bytes) -> None:
        """Authenticate the client, or raise RaftmqError or AmqpError.

        Without ACLs, an admitted connection may give any name and password, because all clients send one ("guest" by
        default).
        """
        if mechanism not in self.sasl_mechanisms:
            raise Unauthenticated(f"the SASL mechanism must be one of {', '.join(self.sasl_mechanisms)}")
        self.login = self._certificate_caller.name
        if mechanism != EXTERNAL:
            name, password = _parse_sasl_credentials(mechanism, response)
            self.login = name.decode(errors="replace")
            await self.verify_password(password)
        if not self.is_admitted:
            raise Unauthenticated("authentication is required: use a password or a client certificate")

    async def verify_password(self, password: bytes) -> None:
        """Check the user's password, and raise RaftmqError if it is wrong."""
        cluster = self._context.cluster
        if self.node.authorizer is None and not (self._accepts_passwords and cluster.image.users.version(self.login)):
            return
        await cluster.catch_up(CATCH_UP_MS)  # the user may just have been added through another node
        version = cluster.image.users.version(self.login)
        credential = base64.b64encode(b"%b:%b" % (self.login.encode(), password)).decode()
        caller: Caller = await self.node.authenticator.identify(
            f"Basic {credential}", self.host, is_encrypted=self._accepts_passwords
        )
        self.caller = caller
        self._password_version = version

    @property
    def has_stale_credentials(self) -> bool:
        """Whether the user was deleted or has a new password. AMQP cannot ask the client to authenticate again."""
        version = self._password_version
        return version is not None and self._context.cluster.image.users.version(self.login) != version

    # -- authorization -----------------------------------------------------------------------------------------------

    async def open_vhost(self, name: str) -> None:
        """Select the connection's virtual host. Raise AmqpError if it is missing or the user has no access to it.

        Both cases have the same error, so that users cannot discover the names of other virtual hosts.
        """
        self.vhost = VirtualHost(name)
        if self.vhost != DEFAULT_VHOST:  # It may just have been created, or replaced, through another node.
            await self._context.cluster.catch_up(CATCH_UP_MS)
        self._vhost_incarnation = incarnations.virtual_host_incarnation(self._context.cluster.image, self.vhost.prefix)
        if not self.has_vhost_access:
            raise AmqpError(Code.NOT_ALLOWED, f"vhost {name} not found, or user '{self.login}' has no access to it")

    @property
    def has_vhost_access(self) -> bool:
        """Whether the connection's virtual host exists, has not been recreated, and may be used by the user."""
        authorizer = self.node.authorizer
        image = self._context.cluster.image
        exists = (
            virtual_hosts.find(image, self.vhost.name) is not None
            and incarnations.virtual_host_incarnation(image, self.vhost.prefix) == self._vhost_incarnation
        )
        return exists and (authorizer is None or authorizer.permissions.may_use_vhost(self.caller, self.vhost))

    def is_unguessable_queue_name(self, queue: str) -> bool:
        """Return whether `queue` is exempt from ACL checks because it is a transient queue with a random,
        server-generated name.

        That holds for the unguessable names that the server generates for transient queues. It does not hold for
        durable queues, which are topics: every user who may describe topics can list their names.
        """
        return is_generated_name(queue) and queue not in self._context.cluster.image.topics

    def require_permissions(self, *required: Permission) -> None:
        """Check that the client has these permissions, and raise the broker's RaftmqError if one is denied."""
        for permission in required:
            if not self.is_unguessable_queue_name(permission.queue):
                self.authorize(permission.method, permission.request)

    def note_private_binding(self, exchange: str, existing: Container[str]) -> None:
        """Add an exchange to `private_bindings`, and forget those that are no longer among the `existing` ones."""
        self.private_bindings = {name for name in self.private_bindings if name in existing} | {exchange}

    def reauthorize_private_bindings(self) -> None:
        """Raise RaftmqError if the client may no longer bind to one of its `private_bindings`."""
        self.require_permissions(*map(to_bind_private_queue, sorted(self.private_bindings)))

    def require_any_permission(self) -> None:
        """Raise PermissionDenied if the user has no read or write permission in the virtual host.

        Such a user must not use up memory.
        """
        authorizer = self.node.authorizer
        if authorizer is not None and not any(
            authorizer.permissions.is_allowed_on_any(self.caller, *use, self.vhost) for use in _USES
        ):
            raise PermissionDenied(f"{self.caller} has no read or write permission on any resource")

    def may_see(self, resource: Resource, name: str) -> bool:
        return self.is_unguessable_queue_name(name) or super().may_see(resource, name)

    def require_and_count_denial(self, permission: Permission, *more: Permission) -> None:
        """Check permissions like `require_permissions`, and count a denial as a failed call of the first's method."""
        try:
            self.require_permissions(permission, *more)
        except RaftmqError as error:
            self.counts.add(permission.method.path, error.reason)
            raise

    async def require_and_audit_denial(self, permission: Permission, *more: Permission) -> None:
        """Raise RaftmqError unless the client has all of these permissions.

        A denial is counted as a failed call of the first permission's method, and is written to the audit log if that
        method is administrative.
        """
        try:
            self.require_and_count_denial(permission, *more)
        except RaftmqError as error:
            await self.with_audit(permission.method, permission.request, _raise(error))

    async def change[RequestT: Message, ResponseT: Message](
        self, method: Method[RequestT, ResponseT], request: RequestT
    ) -> ResponseT:
        """Make a call that changes the cluster's metadata, and retry it during a failover."""
        return await self.call(method, request, int(METHOD_S * 1000), retry=True)

    # -- quotas ------------------------------------------------------------------------------------------------------

    def charge_delivery(self, size: int) -> float:
        """Charge a delivery to the client's quota, and return how many more bytes it allows now."""
        self.charge_response(rpc_methods.RECEIVE, size)
        return self.node.quotas.fetch_allowance(self.quota_principal)

    async def wait_for_delivery_quota(self) -> None:
        await self.node.quotas.wait_for_quota(self.quota_principal, rpc_methods.RECEIVE, [FETCH_BYTES])


async def _raise(error: RaftmqError) -> None:
    raise error


def _parse_sasl_credentials(mechanism: str, response: bytes) -> tuple[bytes, bytes]:
    if mechanism == PLAIN:
        return parse_plain(response)
    given = field_tables.decode_bare_table(response)
    name = given.get("LOGIN")
    password = given.get("PASSWORD")
    if not isinstance(name, str) or not isinstance(password, str):
        raise Unauthenticated("an AMQPLAIN response must be a table with LOGIN and PASSWORD")
    return name.encode(), password.encode()

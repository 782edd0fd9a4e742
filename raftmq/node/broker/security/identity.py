"""Who makes the calls that arrive at the client port: what gRPC knows of a call, for ``raftmq.common.auth``.

In this order: the metadata ``authorization``, the client certificate, nobody.
"""

from __future__ import annotations

from urllib.parse import unquote

from raftmq.common.auth.audit import client_address
from raftmq.common.auth.authentication import Authenticator
from raftmq.common.auth.callers import ANONYMOUS, UNNAMED, Caller
from raftmq.common.auth.sessions import PREFIX
from raftmq.common.frozen import frozen
from raftmq.errors import Unauthenticated
from raftmq.node.broker.security.quotas import client_of
from raftmq.node.net.interceptor import Context
from raftmq.node.net.tls_sniffing import origin

_OWN = f"Bearer {PREFIX}"


@frozen
class Client:
    """Where a call comes from."""

    caller: Caller
    quota: str
    """Whose quota the call uses: the user's, else that of the client id or address."""
    address: str
    """Without the port."""
    authorization: str = ""
    """By which the caller is known; empty: by the connection."""


class Identification:
    """Finds the client of each call.

    `has_tls`: the port speaks TLS. `enforced`: there are permissions. Without them a credential that is not of this
    cluster is ignored, as it was before there were users, and quotas go by client ids of callers that have not signed
    in.
    """

    def __init__(self, authenticator: Authenticator, *, has_tls: bool, enforced: bool = False) -> None:
        self._authenticator = authenticator
        self._has_tls = has_tls
        self._enforced = enforced
        self._by_certificate: dict[bytes, Caller] = {}

    async def client(self, context: Context) -> Client:
        """Raises Unauthenticated where there is a credential and it does not count; see ``Authenticator``. Raises
        InvalidArgument for a client id that is none."""
        metadata, peer = context.invocation_metadata() or (), origin(context.peer())
        quota, address = client_of(metadata, peer), address_of(peer)
        client_address.set(address)
        authorization = next((str(value) for name, value in metadata if name == "authorization"), "")
        if (authorization and self._enforced) or authorization.startswith(_OWN):
            if self._enforced and not authorization.lower().startswith("bearer "):
                _check_encryption(context)
            client = Client(ANONYMOUS, "", address, authorization)
            caller = await self.check(client)
            return Client(caller, caller.name, address, authorization)
        caller = self._of_certificate(context) if self._has_tls else ANONYMOUS
        return Client(caller, caller.name if self._enforced and caller.name else quota, address)

    async def check(self, client: Client) -> Caller:
        """The caller of a call that lasts, if it is still known by what it has shown. Raises as ``client``."""
        if not client.authorization:
            return client.caller
        return await self._authenticator.identify(client.authorization, client.address, is_encrypted=self._has_tls)

    def _of_certificate(self, context: Context) -> Caller:
        """The common name of the client's certificate. (``peer_identities()`` would give other names of it.)"""
        shown = context.auth_context()
        for name in shown.get("x509_common_name", ()):
            caller = self._by_certificate.get(name)
            if caller is None:
                if len(self._by_certificate) >= 1_000:
                    self._by_certificate.clear()
                caller = self._by_certificate[name] = Caller.let_in(name.decode("utf-8", "replace"))
            return caller
        return UNNAMED if shown.get("x509_pem_cert") else ANONYMOUS


def _check_encryption(context: Context) -> None:
    """A password is for TLS only, and a port may accept both. Raises Unauthenticated."""
    if context.auth_context().get("transport_security_type") != [b"ssl"]:
        raise Unauthenticated("a password is accepted over TLS only")


def address_of(peer: str) -> str:
    """The address in what gRPC calls a peer: ``ipv4:10.0.0.1:5000``, ``ipv6:%5B::1%5D:5000``."""
    kind, _, rest = peer.partition(":")
    return unquote(rest).rpartition(":")[0].strip("[]") if kind in ("ipv4", "ipv6") else peer

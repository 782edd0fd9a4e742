"""Identifies the callers of the gRPC client port, by passing their credentials to ``raftmq.common.auth``.

The ``authorization`` metadata takes precedence over the client certificate. Without either, the caller is anonymous.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from raftmq.common.auth.audit import client_address
from raftmq.common.auth.authentication import Authenticator
from raftmq.common.auth.principals import ANONYMOUS, Caller, certificate_user_name
from raftmq.common.auth.sessions import PREFIX
from raftmq.common.frozen_dataclass import frozen
from raftmq.errors import Unauthenticated
from raftmq.node.broker.security.quotas import quota_client_name
from raftmq.node.net.interceptor import Context
from raftmq.node.net.listener_info import DEFAULT_PROFILE, ListenerProfile, current_listener
from raftmq.node.net.tls_sniffing import address_of, original_peer

_OWN = f"Bearer {PREFIX}"


@frozen
class ClientIdentity:
    """The identity and address of a call's client."""

    caller: Caller
    quota: str
    """The quota principal: the user, or else the client id or address."""
    address: str
    """The client's host, without the port."""
    authorization: str = ""
    """The credential that identifies the caller, or empty if the connection does."""


class Identification:
    """Identifies the client of each call.

    `has_tls` says that the port uses TLS, and `enforced` that ACLs are on. Without ACLs, credentials that this cluster
    did not issue are ignored for compatibility, and callers that have not logged in are charged by client id.
    """

    def __init__(
        self,
        authenticator: Authenticator,
        *,
        has_tls: bool,
        enforced: bool = False,
        profile: ListenerProfile = DEFAULT_PROFILE,
    ) -> None:
        self._listener_profile = profile
        self._authenticator = authenticator
        self._has_tls = has_tls
        self._is_auth_enforced = enforced
        self._callers_by_certificate: dict[bytes, Caller] = {}

    async def identify_client(self, context: Context) -> ClientIdentity:
        """Identify the client. Raises Unauthenticated for a bad credential, or InvalidArgument for a bad client id."""
        metadata = context.invocation_metadata() or ()
        peer = original_peer(context.peer())
        quota = quota_client_name(metadata, peer)
        address = address_of(peer)
        client_address.set(address)
        current_listener.set(self._listener_profile)
        authorization = next((str(value) for name, value in metadata if name == "authorization"), "")
        if (authorization and self._is_auth_enforced) or authorization.startswith(_OWN):
            if self._is_auth_enforced and not authorization.lower().startswith("bearer "):
                self._check_encryption(context)
            client = ClientIdentity(ANONYMOUS, "", address, authorization)
            caller = await self.check(client)
            return ClientIdentity(caller, caller.name, address, authorization)
        caller = self._caller_from_certificate(context) if self._has_tls else ANONYMOUS
        return ClientIdentity(caller, caller.name if self._is_auth_enforced and caller.name else quota, address)

    async def check(self, client: ClientIdentity) -> Caller:
        """Recheck the credential of a long-running call and return its caller. Raises Unauthenticated if the credential
        is no longer valid.
        """
        if not client.authorization:
            return client.caller
        accepts_passwords = self._listener_profile.accepts_passwords(is_encrypted=self._has_tls)
        return await self._authenticator.identify(client.authorization, client.address, is_encrypted=accepts_passwords)

    def _caller_from_certificate(self, context: Context) -> Caller:
        """Return the caller that the client's certificate identifies."""
        shown = context.auth_context()
        for pem in shown.get("x509_pem_cert", ()):
            caller = self._callers_by_certificate.get(pem)
            if caller is None:
                if len(self._callers_by_certificate) >= 1_000:
                    self._callers_by_certificate.clear()
                caller = self._callers_by_certificate[pem] = Caller.authenticated(
                    self._name_from_certificate(shown, pem)
                )
                self._listener_profile.certificate_watch.note_pem(caller.name, pem)
            return caller
        return ANONYMOUS

    def _name_from_certificate(self, shown: Mapping[str, Iterable[bytes]], pem: bytes) -> str:
        from raftmq.common.tls.certificates import pem_subject_names  # slow to import, and not needed in plain text

        for common_name in shown.get("x509_common_name", ()):
            return common_name.decode("utf-8", "replace")
        kind = self._listener_profile.user_name_from
        return "" if kind is None else certificate_user_name(*pem_subject_names(pem), kind)

    def _check_encryption(self, context: Context) -> None:
        """Raise Unauthenticated unless a password may be sent over this connection."""
        is_encrypted = context.auth_context().get("transport_security_type") == [b"ssl"]
        if not self._listener_profile.accepts_passwords(is_encrypted=is_encrypted):
            raise Unauthenticated("a password is accepted over TLS only")

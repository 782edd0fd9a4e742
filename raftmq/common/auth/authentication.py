"""Authenticates callers by password, session token, JSON Web Token or access key, for every protocol.

A credential is verified when it is first seen, and then cached until it expires or the users change, so a request costs
one lookup. Only `TokenVerifier` and `Seeds` do I/O.

An empty password is always wrong, even if it is the one that is stored. Other brokers store it for users who must not
log in with a password, and such users can be imported.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import hmac
import secrets
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import NoReturn, Protocol

from raftmq.common.auth import rabbitmq_passwords
from raftmq.common.auth.access_keys import AccessKey, SeedFileCache, UnknownKey
from raftmq.common.auth.jwt_tokens import CLOCK_SKEW_S, TokenVerifier
from raftmq.common.auth.login_throttle import LoginThrottle, network_of
from raftmq.common.auth.principals import NO_USER_IN_CERTIFICATE, Caller
from raftmq.common.auth.scram import (
    MECHANISMS,
    ScramError,
    ServerExchange,
    Verifier,
    decoy_verifier,
    is_for_empty_password,
    matches,
)
from raftmq.common.auth.sessions import LIFETIME_S, PREFIX, Session, SessionKind, SessionSigner
from raftmq.common.auth.token_groups import TokenGroup, stable_id
from raftmq.common.auth.token_identity import Claims, Identity, Issuer
from raftmq.common.frozen_dataclass import frozen
from raftmq.errors import InvalidArgument, NotReady, RaftmqError, Unauthenticated

REMEMBERED = 10_000
"""The number of cached credentials. Beyond it, the oldest are evicted and must be verified again."""
CACHE_KEY_BYTES_MAX = 1024
TRUSTED_S = 300
"""A cached JSON Web Token or password is verified again after this time, because an issuer may have revoked its key."""
WRONG = "the name or the password is wrong"


class UserDirectory(Protocol):
    """An immutable view of the cluster's users at one metadata version."""

    @property
    def secret(self) -> bytes: ...
    @property
    def newest_version(self) -> int: ...
    @property
    def keys(self) -> Mapping[str, AccessKey]: ...
    def version(self, name: str) -> int: ...
    def has_session_ended(self, name: str, expires_s: int) -> bool: ...
    def verifier(self, name: str, mechanism: str) -> Verifier | None: ...


class SessionKeySource(Protocol):
    """Provides the key that signs sessions. ``SessionKeys`` implements this protocol, and documents each method."""

    def current(self) -> bytes: ...
    async def ensure(self) -> None: ...


@frozen
class LoginResult:
    caller: Caller
    token: str
    expires_s: int
    """The expiry time, in seconds since the Unix epoch."""


Finish = Callable[[bytes], Awaitable[tuple[bytes, LoginResult]]]
"""A function that takes the client's proof and returns the server's signature and the session. It raises
Unauthenticated, Overloaded or InvalidArgument.
"""


@dataclass(slots=True)
class _CachedLogin:
    caller: Caller
    expires_s: float
    session: Session | None
    """The session, or None for other credentials, which are not bound to a user's version."""
    users: UserDirectory
    """The users against which the credential was last checked."""


class Authenticator:
    """Identifies callers by their credentials. It serves one node and runs on one event loop."""

    def __init__(
        self,
        users: Callable[[], UserDirectory],
        cluster_id: str,
        tokens: TokenVerifier | None = None,
        clock: Callable[[], float] = time.time,
        seeds: SeedFileCache | None = None,
        *,
        session_keys: SessionKeySource | None = None,
        note_failure: Callable[[str, str], None] | None = None,
        note_rejected_token: Callable[[RaftmqError, str], None] | None = None,
    ) -> None:
        """Create an authenticator. `users` returns the node's latest users, and `clock` the time in Unix seconds.

        Without `session_keys`, the users' secret signs sessions.
        """
        self._users = users
        self.cluster_id = cluster_id
        self._token_verifier = tokens
        self._clock = clock
        self.seeds = seeds or SeedFileCache()
        self._password_throttle = LoginThrottle(time.monotonic)
        self._access_key_throttle = LoginThrottle(time.monotonic)
        self.note_failure: Callable[[str, str], None] = note_failure or (lambda _name, _address: None)
        """Called with the user name and the client's address after each wrong password, for the audit log."""
        self._note_rejected_token = note_rejected_token or (lambda _error, _address: None)
        self._cached_logins: OrderedDict[str, _CachedLogin] = OrderedDict()
        self._rejected_passwords: OrderedDict[str, int] = OrderedDict()
        """Rejected passwords, with the version of their user. Repeating one does not count as a guess, because a
        browser or job that keeps sending an old password must not lock out everyone at its address.
        """
        self._session_keys = session_keys
        self._signer: tuple[bytes, SessionSigner] | None = None
        """The key that was last used, and its signer."""
        self._hashing_lock = asyncio.Lock()
        self._cache_hmac_key = secrets.token_bytes(32)

    # -- credentials that come with a call ---------------------------------------------------------------------------

    async def identify(self, authorization: str, address: str, *, is_encrypted: bool) -> Caller:
        """Return the caller for an HTTP-style ``authorization`` value. A password is rejected unless `is_encrypted`.

        Raises Unauthenticated with the reason, Overloaded after too many wrong passwords, or NotReady if this node
        cannot decide yet.
        """
        if not is_encrypted and authorization.partition(" ")[0].lower() == "basic":  # even if the password is cached
            raise Unauthenticated("a password is accepted over TLS only: connect with TLS")
        return self.cached_caller(authorization) or await self._verify_authorization(authorization, address)

    def cached_caller(self, authorization: str) -> Caller | None:
        """Look up an ``authorization`` value in the cache of verified credentials, and return its caller if still
        valid.
        """
        cached_login = self._cached_logins.get(self._credential_cache_key(authorization))
        if cached_login is None or cached_login.expires_s <= self._clock():
            return None
        users = self._users()
        if cached_login.users is not users:
            if cached_login.session is None or is_session_revoked(cached_login.session, users):
                return None
            cached_login.users = users
        return cached_login.caller

    def _credential_cache_key(self, authorization: str) -> str:
        """Return the cache key of a credential. Passwords and long tokens are hashed, so that none stays in memory."""
        if len(authorization) <= CACHE_KEY_BYTES_MAX and authorization[:6].lower() != "basic ":
            return authorization
        return hmac.digest(self._cache_hmac_key, authorization.encode("utf-8", "replace"), "sha256").hex()

    async def _verify_authorization(self, authorization: str, address: str) -> Caller:
        scheme, _, credential = authorization.partition(" ")
        credential = credential.strip()
        session = None
        users = self._users()
        expires_s = self._clock() + TRUSTED_S
        match scheme.lower():
            case "bearer" if credential.startswith(PREFIX):
                await self.ensure_session_key()
                session = self.verify_session(credential)
                self._check_issuer(session)
                caller = Caller.user(session.name, session.proven_until_s, self.groups(session.group_ids))
                expires_s = session.expires_s
            case "bearer" if self._token_verifier is not None:
                identity = await self._verify_token(credential, address)
                caller = identity.caller
                expires_s = min(expires_s, identity.expires_s)
            case "bearer":
                raise Unauthenticated(
                    "the token is not a session token of this cluster, and no other token issuers are configured"
                )
            case "basic":
                caller = await self._authenticate_password(credential, address)
            case _:
                raise Unauthenticated("'authorization' must begin with 'Bearer' or 'Basic'")
        if not caller.name:
            raise Unauthenticated("the token does not contain a valid user name")
        self._cached_logins[self._credential_cache_key(authorization)] = _CachedLogin(caller, expires_s, session, users)
        if len(self._cached_logins) > REMEMBERED:
            self._cached_logins.popitem(last=False)
        return caller

    async def _verify_token(self, token: str, address: str) -> Identity:
        if self._token_verifier is None:
            raise Unauthenticated("no token issuers are configured")
        try:
            return await self._token_verifier.verify(token)
        except Unauthenticated as error:
            self._note_rejected_token(error, address)
            raise

    def verify_session(self, token: str) -> Session:
        """Verify a session token, and return its session.

        Raises Unauthenticated if the token is invalid, expired or revoked, and NotReady if this node does not have the
        cluster's key for sessions yet.
        """
        users = self._users()
        session = self._session_signer(users).read(token)
        if session is None:
            raise Unauthenticated("the session does not belong to this cluster: sign in again")
        if session.expires_s <= self._clock():
            raise Unauthenticated("the session has expired: sign in again")
        if is_session_revoked(session, users):
            raise Unauthenticated(
                "the session has ended: its user has logged out, was deleted or changed their password"
            )
        return session

    def _check_issuer(self, session: Session) -> None:
        """Raise Unauthenticated if the session comes from an issuer that this node does not accept.

        `session` does not check this, because the controller must be able to revoke a session that only other nodes
        accept, as happens while an issuer is added to one node after another.
        """
        issuer_ids = () if self._token_verifier is None else self._token_verifier.issuer_ids
        if session.kind is SessionKind.OPENID and session.issuer_id not in issuer_ids:
            raise Unauthenticated("the session comes from an issuer that this node does not accept: sign in again")

    def groups(self, ids: Iterable[int]) -> frozenset[TokenGroup]:
        """Return the groups that a session or a forwarded call names, without those that have no roles on this node."""
        groups_by_id = {} if self._token_verifier is None else self._token_verifier.groups
        return frozenset(groups_by_id[group_id] for group_id in ids if group_id in groups_by_id)

    async def _authenticate_password(self, credential: str, address: str) -> Caller:
        try:
            name, colon, password = base64.b64decode(credential, validate=True).decode().partition(":")
        except binascii.Error, ValueError:
            colon = ""
        if not colon:
            raise Unauthenticated("'Basic' must be followed by NAME:PASSWORD in base64")
        version = self._users().version(name)
        shown = self._credential_cache_key(f"Basic {credential}")
        if self._rejected_passwords.get(shown) == version:
            self.note_failure(name, address)
            raise Unauthenticated(WRONG)
        self._password_throttle.check(name, address)
        # Hash one at a time, so that wrong passwords can neither occupy every CPU nor pass the limits in parallel.
        async with self._hashing_lock:
            self._password_throttle.check(name, address)
            is_empty = not password.rstrip("\0")  # HMAC pads its key with zero bytes, so they do not change the hash
            if is_empty or not await asyncio.to_thread(self._make_password_checker(name), password):
                self._rejected_passwords[shown] = version
                if len(self._rejected_passwords) > REMEMBERED:
                    self._rejected_passwords.popitem(last=False)
                self._reject_login(name, address)
        self._password_throttle.note_success(name, address)
        return Caller.user(name)

    def _make_password_checker(self, name: str) -> Callable[[str], bool]:
        """Return a function that verifies a password of the user `name`. It takes equally long for an unknown user, so
        that timing does not reveal which users exist.
        """
        for mechanism in rabbitmq_passwords.MECHANISMS:
            if (imported := self._users().verifier(name, mechanism)) is not None:
                return partial(rabbitmq_passwords.matches, imported)
        mechanism = next(
            (mechanism for mechanism in MECHANISMS if self._users().verifier(name, mechanism)), next(iter(MECHANISMS))
        )
        return partial(matches, self._verifier_or_decoy(name, mechanism))

    # -- access keys -------------------------------------------------------------------------------------------------

    async def authenticate_access_key(self, key_id: str, address: str, is_signed_by: Callable[[str], bool]) -> Caller:
        """Authenticate the user of an access key.

        `is_signed_by` returns whether a given secret signed the request. Raises UnknownKey, Unauthenticated, Overloaded
        after too many wrong signatures, or Unavailable.

        Wrong signatures are rate-limited like wrong passwords, but separately for each key. They differ with each
        request, so a client that keeps using one wrong secret looks like one that guesses, and it must not lock out its
        neighbours.
        """
        key = self._users().keys.get(key_id)
        secret = "" if key is None else await self.seeds.secret(key)
        if key is None or key_id not in self._users().keys:
            self.note_failure("", address)  # omit the id, which may be a misplaced secret
            raise UnknownKey("there is no access key with this id: it may have been revoked")
        source = f"{key_id} {network_of(address)}"
        self._access_key_throttle.check(key_id, source)
        if not is_signed_by(secret):
            self._access_key_throttle.failed(key_id, source)
            self.note_failure(key.user, address)
            raise Unauthenticated("the signature does not match the request and the access key's secret")
        self._access_key_throttle.note_success(key_id, source)
        return Caller.user(key.user, 0)

    # -- logins ------------------------------------------------------------------------------------------------------

    def begin(self, mechanism: str, first: bytes, address: str) -> tuple[bytes, Finish]:
        """Begin a SCRAM login. Return the challenge and the function that checks the proof. Raises InvalidArgument."""
        if mechanism not in MECHANISMS:
            raise InvalidArgument(f"must be one of {', '.join(MECHANISMS)}", field="mechanism")
        try:
            exchange = ServerExchange(mechanism, first)
        except ScramError as error:
            raise InvalidArgument(str(error), field="data") from None
        version = self._users().version(exchange.user)
        verifier = self._verifier_or_decoy(exchange.user, mechanism)
        return exchange.challenge(verifier), partial(self._finish, exchange, verifier, version, address)

    async def _finish(
        self, exchange: ServerExchange, verifier: Verifier, version: int, address: str, proof: bytes
    ) -> tuple[bytes, LoginResult]:
        self._password_throttle.check(exchange.user, address)
        try:
            signature = exchange.finish(proof)
        except ScramError as error:
            raise InvalidArgument(str(error), field="data") from None
        if signature is None or await asyncio.to_thread(is_for_empty_password, verifier):
            self._reject_login(exchange.user, address)
        self._password_throttle.note_success(exchange.user, address)
        await self.ensure_session_key()
        return signature, self.sign_in(SessionKind.PASSWORD, exchange.user, version)

    def _verifier_or_decoy(self, name: str, mechanism: str) -> Verifier:
        users = self._users()
        secret = users.secret or self.cluster_id.encode()  # without a secret there are no users to hide
        return users.verifier(name, mechanism) or decoy_verifier(mechanism, name, secret)

    def sign_in(
        self, kind: SessionKind, name: str, version: int = 0, until_s: int = 2**62, lifetime_s: int = LIFETIME_S
    ) -> LoginResult:
        """Issue a session token for an authenticated user. It expires after `lifetime_s`, or at `until_s` if that is
        earlier.
        """
        if not Caller.user(name).name:
            raise Unauthenticated(NO_USER_IN_CERTIFICATE)
        expires_s = min(int(self._clock()) + lifetime_s, until_s)
        return self._issue_session_token(Caller.user(name), Session(kind, name, version, expires_s))

    def _issue_session_token(self, caller: Caller, session: Session) -> LoginResult:
        users = self._users()
        while users.has_session_ended(session.name, session.expires_s):
            # A login in the same second as a logout gets another session.
            session = replace(session, expires_s=session.expires_s + 1)
        return LoginResult(caller, self._session_signer(users).sign(session), session.expires_s)

    async def verify_id_token(self, token: str, issuer: Issuer, client_id: str, nonce: str) -> Claims:
        """Return the claims of an OpenID provider's ID token. Raises Unauthenticated or Unavailable."""
        assert self._token_verifier is not None, "logins begin only at configured issuers"
        return await self._token_verifier.verify_id_token(token, issuer, client_id, nonce)

    def sign_in_by_openid(self, caller: Caller, issuer: str, lifetime_s: int) -> LoginResult:
        """Issue a session token that keeps the groups of a caller who has logged in at `issuer`."""
        expires_s = int(self._clock()) + lifetime_s
        group_ids = tuple(sorted(group.id for group in caller.groups))
        return self._issue_session_token(
            caller, Session(SessionKind.OPENID, caller.name, 0, expires_s, stable_id(issuer), group_ids)
        )

    async def sign_in_by_password(
        self, credential: bytes, address: str, *, is_encrypted: bool, lifetime_s: int = LIFETIME_S
    ) -> LoginResult:
        """Verify a ``NAME:PASSWORD`` credential, and issue a session token.

        Raises Unauthenticated if it is wrong, and the other errors of `identify`.
        """
        authorization = f"Basic {base64.b64encode(credential).decode()}"
        users = self._users()  # if the user is replaced while the password is hashed, the session must not survive it
        caller = await self.identify(authorization, address, is_encrypted=is_encrypted)
        await self.ensure_session_key()
        return self.sign_in(SessionKind.PASSWORD, caller.name, users.version(caller.name), lifetime_s=lifetime_s)

    @property
    def has_token_issuers(self) -> bool:
        """Whether an issuer of JSON Web Tokens is configured."""
        return self._token_verifier is not None

    async def sign_in_by_token(self, token: str, claimed_name: str = "", address: str = "") -> LoginResult:
        """Authenticate a connection by a JSON Web Token, which then serves as its session until it expires.

        Raises Unauthenticated, also if `claimed_name` is given and is not the token's user.
        """
        identity = await self._verify_token(token, address)
        caller = identity.caller
        if claimed_name not in ("", caller.name):
            raise Unauthenticated("signing in on behalf of another user is not supported")
        is_overdue = identity.expires_s <= self._clock()  # it was accepted only because clocks may differ
        return LoginResult(caller, token, identity.expires_s + (CLOCK_SKEW_S if is_overdue else 0))

    def remaining_ms(self, signed_in: LoginResult) -> int:
        """Return the time until a login expires. It is at least 1, because Kafka's clients take 0 for no limit."""
        return max(1, int((signed_in.expires_s - self._clock()) * 1000))

    async def ensure_session_key(self) -> None:
        """Obtain the key that signs sessions if necessary. Raises the errors of an unavailable controller."""
        if self._session_keys is not None:
            await self._session_keys.ensure()

    def _session_signer(self, users: UserDirectory) -> SessionSigner:
        key = users.secret if self._session_keys is None else self._session_keys.current()
        if not key:
            raise NotReady("this node has not yet received the cluster's key for signing sessions")
        if self._signer is None or self._signer[0] != key:
            self._signer = key, SessionSigner(key, self.cluster_id)
        return self._signer[1]

    def _reject_login(self, name: str, address: str) -> NoReturn:
        self._password_throttle.failed(name, address)
        self.note_failure(name, address)
        raise Unauthenticated(WRONG)


def is_session_revoked(session: Session, users: UserDirectory) -> bool:
    """Return whether a session was revoked by a logout, the user's deletion or a password change.

    If this node's metadata is older than the login, the session is trusted on the strength of its signature.
    """
    if users.has_session_ended(session.name, session.expires_s):
        return True
    is_bound = session.kind is SessionKind.PASSWORD and session.version <= users.newest_version
    return is_bound and users.version(session.name) != session.version

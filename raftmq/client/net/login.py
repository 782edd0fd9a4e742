"""Authenticates the client. It logs in once, and sends the session token to every node with each request.

    first call ──> log in ──> `authorization` metadata on later calls ──> UNAUTHENTICATED? log in again, once

Authentication adds no cost per request, because the metadata is built at login. A session is renewed before it expires.
A password that comes from a file or a function can change while the client runs: see `PasswordLogin`.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

import grpc.aio

from raftmq.client.net.event_loop import SingleFlight
from raftmq.common.auth.scram import ClientExchange, ScramError
from raftmq.common.auth.sessions import BY_CERTIFICATE, check_token_size
from raftmq.common.secret_files import read_first_line
from raftmq.errors import InvalidArgument, RaftmqError, Unauthenticated, Unavailable
from raftmq.v1 import access_pb2

if TYPE_CHECKING:
    from raftmq.common.tls.client import Credentials
    from raftmq.common.tls.pem import Pems

USER_VARIABLE = "RAFTMQ_USER"
PASSWORD_FILE_VARIABLE = "RAFTMQ_PASSWORD_FILE"  # noqa: S105  the name of a variable
TOKEN_VARIABLE, TOKEN_FILE_VARIABLE = "RAFTMQ_TOKEN", "RAFTMQ_TOKEN_FILE"
MECHANISM = "SCRAM-SHA-256"
LOGIN_TIMEOUT_MS = 10_000
RENEWED_AT = 0.8
"""The fraction of a session's lifetime after which it is renewed."""
RENEW_AGAIN_S = 30.0
"""The delay after a failed renewal."""
NEW_PASSWORD_S = (0.25, 0.5, 1.0, 2.0, 4.0, 8.0)
"""The delays between checks for a new password."""
NEW_TOKEN_S = (0.0, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0)
"""The delays before the retries of a call whose token has expired. Its source may not have a new one yet."""

Metadata = tuple[tuple[str, str], ...]
Secret = str | Callable[[], str | Awaitable[str]]
"""A password or a JSON web token, or a function that returns the current one. A plain function is called on a
thread."""
LoginCall = Any
"""A call of ``raftmq.v1.Access/Login``."""


class LoginChannel(Protocol):
    """A connection to a node on which a client can log in. `NodeChannel` implements it."""

    async def login(
        self, talk: Callable[[LoginCall], Awaitable[access_pb2.Session]], *, timeout_ms: int
    ) -> access_pb2.Session: ...


GetToken = Callable[[LoginChannel], Awaitable[tuple[str, float | None]]]
"""Obtains a token, from a node if necessary, and its lifetime in seconds, or None if that is unknown."""


class Session:
    """Holds a client's credentials for all of its connections. Concurrent requests that need a token share one
    login."""

    def __init__(
        self,
        client_id: str = "",
        get_token: GetToken | None = None,
        *,
        signs_in_first: bool = True,
        has_token_source: bool = False,
    ) -> None:
        """Create a session. Without `get_token`, the credentials never change. If `signs_in_first` is False, the client
        logs in only after a node has rejected it."""
        self._client_id_metadata: Metadata = (("raftmq-client-id", client_id),) if client_id else ()
        self.metadata: Metadata | None = self._client_id_metadata or None
        """The metadata to send with each request."""
        self.is_signed_in = get_token is None or not signs_in_first
        """If False, `sign_in` must run before the next request."""
        self.was_accepted = False
        self._has_token_source = has_token_source
        self._get_token = get_token
        self._shared_sign_in = SingleFlight("raftmq-sign-in", self._sign_in)
        self._channel: LoginChannel | None = None
        """The channel that last needed a token, which is known to be connected."""
        self._renewal_timer: asyncio.TimerHandle | None = None
        self._renewal_task: asyncio.Task[None] | None = None

    @property
    def retry_delays_s(self) -> Sequence[float]:
        """The delay before each retry of an unauthenticated call. A token that never worked is simply wrong."""
        return NEW_TOKEN_S if self._has_token_source and self.was_accepted else (0.0,)

    def set_bearer_token(self, token: str) -> None:
        check_token_size(token)  # gRPC would report a much larger one as a temporary failure
        self.metadata = (*self._client_id_metadata, ("authorization", f"Bearer {token}"))
        self.is_signed_in = True

    async def sign_in(self, channel: LoginChannel) -> None:
        """Log in through `channel`, unless the client is already logged in. Raises RaftmqError."""
        if not self.is_signed_in:
            self._channel = channel
            await self._shared_sign_in.result()

    async def renew_after_rejection(self, shown: Metadata | None, channel: LoginChannel | None) -> bool:
        """Log in again after a node rejected the credentials in `shown`, and return whether there are new credentials
        to retry with.

        Raises the error that prevents the login.
        """
        if self._get_token is not None and self.metadata is shown:
            self._channel = channel
            await self._shared_sign_in.result()
        return self.metadata is not shown

    async def _sign_in(self) -> None:
        assert self._get_token is not None
        assert self._channel is not None
        token, valid_s = await self._get_token(self._channel)
        self.set_bearer_token(token)
        if valid_s is not None:
            self._schedule_renewal(valid_s * RENEWED_AT)

    def _schedule_renewal(self, seconds: float) -> None:
        if self._renewal_timer is not None:
            self._renewal_timer.cancel()
        self._renewal_timer = asyncio.get_running_loop().call_later(
            max(seconds, RENEW_AGAIN_S), self._start_renewal_task
        )

    def _start_renewal_task(self) -> None:
        self._renewal_task = asyncio.create_task(self._renew_now(), name="raftmq-renew-session")

    async def _renew_now(self) -> None:
        try:
            await self.renew_after_rejection(self.metadata, self._channel)
        except Unauthenticated:
            pass  # the next call reports the error
        except RaftmqError:
            self._schedule_renewal(RENEW_AGAIN_S)

    async def close(self) -> None:
        """Stop renewing the session. This method is idempotent."""
        if self._renewal_timer is not None:
            self._renewal_timer.cancel()
        if self._renewal_task is not None:
            self._renewal_task.cancel()
            await asyncio.wait({self._renewal_task})
        await self._shared_sign_in.close()


async def _resolve_secret(secret: Secret, field: str) -> str:
    """Return a password or token that is given as a string or as a callback. Raises InvalidArgument if the callback
    does not return a string.
    """
    if isinstance(secret, str):
        return secret
    made = secret() if inspect.iscoroutinefunction(secret) else await asyncio.to_thread(secret)
    text: object = await made if inspect.isawaitable(made) else made
    if not isinstance(text, str):
        raise InvalidArgument(f"the callback must return a str, but it returned {type(text).__name__}", field=field)
    return text


async def _get_external_token(source: Secret, _channel: LoginChannel) -> tuple[str, None]:
    """Return the current token from an external identity provider. Its lifetime is unknown."""
    return (await _resolve_secret(source, "token")).removeprefix("\N{BYTE ORDER MARK}"), None


class PasswordLogin:
    """Logs a user in with a password that may change while the client runs.

    The cluster and the password's file or function are not updated at the same moment. So if the password of a
    previously authenticated client is rejected, the client polls for a new one for several seconds.
    """

    def __init__(self, user: str, password: Secret) -> None:
        self._user = user
        self._password = password
        self._may_change = False

    async def __call__(self, channel: LoginChannel) -> tuple[str, float]:
        refused: str | None = None
        problem: RaftmqError | None = None
        for pause_s in (0.0, *NEW_PASSWORD_S):
            await asyncio.sleep(pause_s)
            try:
                password = await _resolve_secret(self._password, "password")
                if password == refused:
                    continue
                refused = password
                signed_in = await _login(partial(log_in_with_password, self._user, password), channel)
            except (Unauthenticated, InvalidArgument) as error:  # InvalidArgument: the file is briefly missing
                if not self._may_change:
                    raise
                problem = error
            else:
                self._may_change = not isinstance(self._password, str)
                return signed_in
        assert problem is not None, "the first password was refused, or could not be read"
        raise problem


async def _login(
    talk: Callable[[LoginCall], Awaitable[access_pb2.Session]], channel: LoginChannel
) -> tuple[str, float]:
    """Log in to the cluster, and return the session token and its remaining lifetime in seconds."""
    session = await channel.login(talk, timeout_ms=LOGIN_TIMEOUT_MS)
    return session.token, session.expires_at.ToSeconds() - time.time()


async def log_in_with_password(user: str, password: str, call: LoginCall) -> access_pb2.Session:
    """Log in with SCRAM, which never sends the password."""
    exchange = ClientExchange(MECHANISM, user, password)
    try:
        await call.write(access_pb2.LoginRequest(mechanism=MECHANISM, data=exchange.first_message()))
        challenge = await _read_response(call)
        proof = await asyncio.to_thread(exchange.proof, challenge.data)  # takes some milliseconds, by design
        await call.write(access_pb2.LoginRequest(data=proof))
        last = await _read_response(call)
        exchange.finish(last.data)
    except ScramError as error:
        raise Unauthenticated(str(error)) from None
    return last.session


async def log_in_with_certificate(pems: Pems, call: LoginCall) -> access_pb2.Session:
    """Log in with the client certificate, for listeners whose TLS handshake does not request it."""
    try:
        from raftmq.common.auth.certificate_login import make_assertion  # slow to import, and seldom needed
    except ImportError as error:  # only raftmq-client is installed
        raise Unauthenticated(
            "this listener does not ask for certificates in the TLS handshake, so logging in with one needs the extra "
            f"'certificate-login' of raftmq-client ({error}): install it, or use a password or a token"
        ) from None

    await call.write(access_pb2.LoginRequest(mechanism=BY_CERTIFICATE))
    challenge = (await _read_response(call)).data.decode()
    shown = await asyncio.to_thread(make_assertion, pems, challenge)
    await call.write(access_pb2.LoginRequest(data=shown))
    return (await _read_response(call)).session


async def _run_certificate_login(credentials: Credentials, channel: LoginChannel) -> tuple[str, float]:
    await asyncio.to_thread(credentials.refresh)  # it may have been renewed since
    return await _login(partial(log_in_with_certificate, credentials.pems), channel)


async def _read_response(call: LoginCall) -> access_pb2.LoginResponse:
    response = await call.read()
    if response is grpc.aio.EOF:  # type: ignore[attr-defined]  # the stubs do not know it
        raise Unavailable("the node closed the login stream")
    login_response: access_pb2.LoginResponse = response
    return login_response


def create_session(
    client_id: str, user: str | None, password: Secret | None, token: Secret | None, credentials: Credentials | None
) -> Session:
    """Return the session for the arguments of ``connect``, or else for the environment. Raises InvalidArgument.

    The environment is used only with TLS. A token must not travel in plain text, and a local cluster should not be sent
    the credentials of another one.
    """
    if user is None and password is None and token is None and credentials is not None:
        user, password, token = _credentials_from_environment()
    if token is not None:
        if user is not None or password is not None:
            raise InvalidArgument("a token cannot be combined with 'user' or 'password'", field="token")
        if credentials is None:
            raise InvalidArgument("a token requires 'tls', because it is never sent in plain text", field="token")
        if not isinstance(token, str):
            return Session(client_id, partial(_get_external_token, token), has_token_source=True)
        session = Session(client_id)
        session.set_bearer_token(token)
        return session
    if user is None and password is not None:
        raise InvalidArgument("a user name is required with a password", field="user")
    if user is not None:
        if password is None:
            raise InvalidArgument("a password is required with a user name", field="password")
        return Session(client_id, PasswordLogin(user, password))
    if credentials is not None and credentials.pems.key:
        # Nodes usually get the certificate in the TLS handshake. A node that does not request it there rejects the
        # client, which then has to log in.
        return Session(client_id, partial(_run_certificate_login, credentials), signs_in_first=False)
    return Session(client_id)


def _credentials_from_environment() -> tuple[str | None, Secret | None, Secret | None]:
    """Return the user, password and token from the environment."""
    user = os.environ.get(USER_VARIABLE)
    file = os.environ.get(PASSWORD_FILE_VARIABLE)
    if not user:
        token_file = os.environ.get(TOKEN_FILE_VARIABLE)
        return None, None, SecretFile(Path(token_file)) if token_file else os.environ.get(TOKEN_VARIABLE) or None
    if not file:
        raise InvalidArgument(
            f"{USER_VARIABLE} is set, so {PASSWORD_FILE_VARIABLE} must name the file that contains the password"
        )
    return user, SecretFile(Path(file)), None


class SecretFile:
    """A callable that reads a secret from the first line of a file, so that the secret can change while the client
    runs.

    A pipe is read only once. While the file is being replaced, the last value is returned.
    """

    def __init__(self, path: Path) -> None:
        """Read the file for the first time. Raises InvalidArgument if it cannot be read."""
        self._path = path.absolute()  # the program may change its directory
        self._last_secret = read_password(self._path)

    def __call__(self) -> str:
        if self._path.is_file():
            with suppress(InvalidArgument):
                self._last_secret = read_password(self._path) or self._last_secret
        return self._last_secret


def read_password(file: Path) -> str:
    """Return the first line of a password file. Raises InvalidArgument if it cannot be read."""
    try:
        return read_first_line(file)
    except OSError as error:
        raise InvalidArgument(f"the password file {file} cannot be read: {error.strerror}") from None

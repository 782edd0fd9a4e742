"""Verifies JSON Web Tokens (RFC 7519) from the issuers that the configuration names.

A token is valid if it is signed by a key of its issuer, is meant for this audience, and has an expiry that has not
passed. The key's type determines the algorithm; the token never does. Keys come from a file (PEM or a JSON Web Key Set)
or an https URL. They are reloaded every few minutes, and sooner when a token names an unknown key. While reloading
fails, the last good keys stay in use.
"""

from __future__ import annotations

import asyncio
import json
import time
from codecs import BOM_UTF8
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

import structlog

from raftmq.common.auth.sessions import check_token_size
from raftmq.common.auth.token_groups import stable_id
from raftmq.common.auth.token_identity import Claims, Identity, Issuer, identity_of
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.secret_files import read_secret_file
from raftmq.errors import Unauthenticated, Unavailable
from raftmq.version import __version__

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes

KEYS_BYTES_MAX = 1024 * 1024
KEYS_MAX = 100
FETCH_TIMEOUT_S = 10.0
REQUEST_HEADERS = {"User-Agent": f"raftmq/{__version__}", "Accept": "application/json, */*;q=0.5"}
"""The headers of every request to an issuer. Common firewall rules block the default User-Agent of urllib."""
KEEP_S = 300.0
"""Keys that are older than this are reloaded when a token needs them."""
RETRY_S = 10.0
"""The minimum time between two reloads, so that an unauthenticated client cannot make a node flood the issuer."""
CLOCK_SKEW_S = 60
"""The tolerated difference between an issuer's clock and this node's, in seconds."""
USABLE = "RSA of 2048 bits or more, ECDSA with P-256, P-384 or P-521, or Ed25519"
"""Describes the key types that are accepted for signatures."""
_ED25519 = ("EdDSA", "Ed25519")
"""The old name comes first, because earlier releases know only that name."""

_log = structlog.get_logger(__name__)


@frozen
class _VerificationKey:
    id: str
    """The key id, which the token's ``kid`` must match. A key with an empty id is tried for every token."""
    key: Any
    """A public key object of ``cryptography``, as ``algorithms_of`` takes it."""
    algorithms: Sequence[str]


@dataclass(slots=True)
class _CachedKeySet:
    found: tuple[_VerificationKey, ...] = ()
    read_at: float = -KEEP_S
    tried_at: float = -RETRY_S
    problem: str = ""
    reading: asyncio.Lock = field(default_factory=asyncio.Lock)

    def matching_keys(self, key_id: str) -> list[_VerificationKey]:
        return [key for key in self.found if not key_id or not key.id or key.id == key_id]


class TokenVerifier:
    """Verifies JSON Web Tokens from all configured issuers. It runs on one event loop, and reads key files and URLs in
    threads.
    """

    def __init__(self, issuers: Iterable[Issuer], clock: Callable[[], float] = time.monotonic) -> None:
        self._issuers = tuple(issuers)
        self._key_sets_by_source = {issuer.keys: _CachedKeySet() for issuer in self._issuers}
        self._clock = clock
        self.issuer_ids = frozenset(stable_id(issuer.issuer) for issuer in self._issuers)
        self.groups = {group.id: group for issuer in self._issuers for group in issuer.groups.values()}
        """The groups of all issuers, by id."""

    async def verify(self, token: str) -> Identity:
        """Verify a token and return its identity.

        Raises Unauthenticated with the reason, or Unavailable if the token's key is unknown and the issuer's keys
        cannot be loaded.
        """
        check_token_size(token)
        header, unverified = _parse_unverified(token)
        entries = [issuer for issuer in self._issuers if issuer.issuer == unverified.get("iss")]
        if not entries:
            raise Unauthenticated("the token's issuer is not one that this cluster accepts")
        audiences = named if isinstance(named := unverified.get("aud"), list) else [named]
        issuer = next((entry for entry in reversed(entries) if entry.audience in audiences), entries[-1])
        identity = identity_of(
            _verify_claims(token, issuer, issuer.audience, await self._candidate_keys(issuer, header)), issuer
        )
        warn_if_groups_unknown(identity, issuer)
        return identity

    async def verify_id_token(self, token: str, issuer: Issuer, client_id: str, nonce: str) -> Claims:
        """Verify the ID token that answers a login with this `nonce` (OpenID Connect Core, section 3.1.3.7).

        Its audience is the client, not the cluster. Raises the same errors as `verify`.
        """
        header, unverified = _parse_unverified(token)
        if unverified.get("iss") != issuer.issuer:
            raise Unauthenticated("the ID token comes from another issuer than the login")
        claims = _verify_claims(token, issuer, client_id, await self._candidate_keys(issuer, header))
        if claims.get("azp", client_id) != client_id:
            raise Unauthenticated("the ID token was issued to another client")
        if claims.get("nonce") != nonce:
            raise Unauthenticated("the ID token belongs to another login")
        return claims

    async def _candidate_keys(self, issuer: Issuer, header: Claims) -> list[_VerificationKey]:
        """Return the issuer's keys that may have signed a token with this header."""
        keys = self._key_sets_by_source[issuer.keys]
        key_id = str(header.get("kid", ""))
        if not keys.matching_keys(key_id) or (self._clock() - keys.read_at > KEEP_S and not keys.reading.locked()):
            await self._reload_keys(issuer, keys)
        if not keys.found or (keys.problem and not keys.matching_keys(key_id)):
            raise Unavailable(f"the keys of the token's issuer cannot be read: {keys.problem}")
        return [key for key in keys.matching_keys(key_id) if header.get("alg") in key.algorithms]

    async def _reload_keys(self, issuer: Issuer, keys: _CachedKeySet) -> None:
        async with keys.reading:  # several tokens may wait for the same keys
            if self._clock() - keys.tried_at < RETRY_S:
                return
            keys.tried_at = self._clock()
            try:
                keys.found = await asyncio.to_thread(read_keys, issuer.keys)
            except (OSError, ValueError) as error:
                keys.problem = str(error)
                _log.warning("keys of an issuer cannot be read", issuer=issuer.issuer, reason=keys.problem)
            else:
                keys.read_at = keys.tried_at
                keys.problem = ""


def warn_if_groups_unknown(identity: Identity, issuer: Issuer) -> None:
    if identity.warning:
        _log.warning("groups of a user are unknown", user=identity.name, issuer=issuer.issuer, reason=identity.warning)


def _parse_unverified(token: str) -> tuple[Claims, Claims]:
    """Return the header and the claims of a token, without verifying it."""
    import jwt  # slow to import, and needed only where issuers are configured

    try:
        return jwt.get_unverified_header(token), jwt.decode(token, options={"verify_signature": False})
    except jwt.PyJWTError, RecursionError:
        raise Unauthenticated("the token is neither a session of this cluster nor a JSON web token") from None


def _verify_claims(token: str, issuer: Issuer, audience: str, keys: Iterable[_VerificationKey]) -> dict[str, Any]:
    import jwt

    for key in keys:
        try:
            return verified_claims(
                token, key.key, key.algorithms, audience, ("exp", "iss", "aud"), issuer=issuer.issuer
            )
        except jwt.InvalidSignatureError:
            continue
        except jwt.ExpiredSignatureError:
            raise Unauthenticated("the token has expired: get a new one from its issuer") from None
        except jwt.InvalidAudienceError:
            raise Unauthenticated("the token is meant for another audience than this cluster") from None
        except jwt.PyJWTError as error:
            raise Unauthenticated(f"the token cannot be used: {error}") from None
    raise Unauthenticated("the token is not signed by a key of its issuer")


def verified_claims(
    token: str | bytes, key: Any, algorithms: Sequence[str], audience: str, needed: Sequence[str], **expected: str
) -> dict[str, Any]:
    """Verify that `key` signed a token for `audience` and that it is valid now, and return its claims.

    `needed` lists the required claims, and `expected` gives required values. Raises PyJWTError.
    """
    import jwt

    _register_ed25519_algorithm()
    if (algorithm := jwt.get_unverified_header(token).get("alg", "")) not in algorithms:
        raise jwt.InvalidAlgorithmError("The specified alg value is not allowed")
    # `nbf` says when a token becomes valid, whereas `iat` only says when it was issued (RFC 7519, section 4.1).
    claims: dict[str, Any] = jwt.decode(
        token, jwt.Key.load(key, algorithm), algorithms=[algorithm], audience=audience, leeway=CLOCK_SKEW_S,
        options={"require": list(needed), "verify_iat": False}, **expected,  # type: ignore[arg-type]
    )  # fmt: skip
    return claims


@cache
def _register_ed25519_algorithm() -> None:
    """Register the RFC 9864 name for Ed25519 signatures with PyJWT, which knows only the name that it replaced."""
    import jwt
    from jwt.algorithms import OKPAlgorithm

    with suppress(ValueError):  # a newer release knows both
        jwt.register_algorithm("Ed25519", OKPAlgorithm())


def read_keys(source: str | Path) -> tuple[_VerificationKey, ...]:
    """Read the public keys in a file or at an https URL. This blocks. Raises OSError or ValueError."""
    data = _download_keys(source) if isinstance(source, str) else read_secret_file(source, "replace").encode()
    if len(data) > KEYS_BYTES_MAX:
        raise ValueError(f"{source} has more than {KEYS_BYTES_MAX} bytes, which is too large for a key file")
    data = data.removeprefix(BOM_UTF8)
    keys = _parse_pem_keys(data) if data.lstrip().startswith(b"-----BEGIN") else _parse_key_set(data)
    if not keys:
        raise ValueError(f"{source} contains no usable public key: a key must be {USABLE}")
    return tuple(keys[:KEYS_MAX])


def _download_keys(address: str) -> bytes:
    import urllib.error
    import urllib.request

    class NoRedirect(urllib.request.HTTPRedirectHandler):
        """Rejects redirects, because only the URL in the configuration is trusted."""

        def redirect_request(self, *_: Any, **__: Any) -> None:
            return None

    if not address.startswith("https://"):
        raise ValueError("keys are only fetched over https, because they could otherwise be replaced in transit")
    request = urllib.request.Request(address, headers=REQUEST_HEADERS)  # noqa: S310  the scheme is https
    try:
        with urllib.request.build_opener(NoRedirect).open(request, timeout=FETCH_TIMEOUT_S) as answer:
            data: bytes = answer.read(KEYS_BYTES_MAX + 1)
            return data
    except urllib.error.HTTPError as error:
        error.close()
        hint = (
            " (the node sends no credentials there: see docs/operate/single-sign-on.md)"
            if error.code in (401, 403)
            else ""
        )
        raise OSError(f"{address} answers with status {error.code}{hint}") from None


def _parse_pem_keys(data: bytes) -> list[_VerificationKey]:
    """Parse a sequence of PEM public keys and certificates."""
    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import load_pem_public_key

    from raftmq.common.tls.pem import blocks

    keys = []
    for label, pem in blocks(data):
        if label == "CERTIFICATE":
            key: PublicKeyTypes = x509.load_pem_x509_certificate(pem).public_key()
        elif label in ("PUBLIC KEY", "RSA PUBLIC KEY"):
            key = load_pem_public_key(pem)
        else:
            raise ValueError(f"a key file must contain public keys or certificates, not '{label}'")
        keys.append(_VerificationKey("", key, algorithms_of(key)))
    return [key for key in keys if key.algorithms]


def _parse_key_set(data: bytes) -> list[_VerificationKey]:
    """Parse a JSON web key set (RFC 7517), skipping the keys that this version cannot use."""
    import jwt

    content = json.loads(data)
    listed = content.get("keys") if isinstance(content, dict) else None
    if not isinstance(listed, list):
        raise ValueError("found neither PEM nor a JSON web key set with a 'keys' list")
    keys = []
    for item in listed:
        if not isinstance(item, dict) or item.get("kty") not in ("RSA", "EC", "OKP") or item.get("use") == "enc":
            continue
        try:
            key = jwt.PyJWK({name: value for name, value in item.items() if name != "alg"}).key
        except jwt.PyJWTError:
            continue
        algorithms = algorithms_of(key)
        if named := item.get("alg"):
            same = _ED25519 if named in _ED25519 else (named,)
            algorithms = tuple(name for name in algorithms if name in same)
        keys.append(_VerificationKey(str(item.get("kid", "")), key, algorithms))
    return [key for key in keys if key.algorithms]


def algorithms_of(key: PublicKeyTypes) -> tuple[str, ...]:
    """Return the signature algorithms of this key, or none for a private key or an unsupported type."""
    from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

    match key:
        case rsa.RSAPublicKey() if key.key_size >= 2048:
            return "RS256", "RS384", "RS512", "PS256", "PS384", "PS512"
        case ec.EllipticCurvePublicKey():
            fitting = {"secp256r1": "ES256", "secp384r1": "ES384", "secp521r1": "ES512"}.get(key.curve.name)
            return () if fitting is None else (fitting,)
        case ed25519.Ed25519PublicKey():
            return _ED25519
        case _:
            return ()

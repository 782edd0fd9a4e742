"""SCRAM-SHA-256 and SCRAM-SHA-512 (RFC 5802, RFC 7677): a login in which the password never leaves the client.

    client ── first ─────> server      the user's name and a random nonce
           <── challenge ─             the nonce with a random part of the server's, the user's salt, the iterations
           ── proof ─────>             shows that the client knows the password
           <── signature ─             shows that the server knows the verifier, and is no impostor

For each password, the cluster stores one verifier per mechanism, with the same fields as Kafka. As in Kafka, the
password's UTF-8 bytes are used without the normalisation (SASLprep) that the RFC requires. This module does no I/O.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
import re
import secrets
from collections.abc import Mapping
from dataclasses import field
from functools import lru_cache

from raftmq.common.frozen_dataclass import frozen

PASSWORD_CHARACTERS_MIN = 8
MECHANISMS: Mapping[str, str] = {"SCRAM-SHA-256": "sha256", "SCRAM-SHA-512": "sha512"}
"""Each mechanism with its hash, in the order in which verifiers are made."""
ITERATIONS = 16_384
"""The iteration count of new verifiers. It is the same for all users, including the decoys of unknown ones."""
ITERATIONS_MIN, ITERATIONS_MAX = 4_096, 1_000_000
"""The iteration counts that a client accepts. With fewer, a rogue server could request a cheap proof and guess the
password from it. More would keep the client busy for minutes.
"""
SALT_BYTES = 16
MESSAGE_BYTES_MAX = 4_096

_NO_BINDING = re.compile(rb"([ny]),(?:a=([^,]*))?,")
"""The GS2 header of a client's first message. ``p=`` would request TLS channel binding, which raftmq does not support.
"""


class ScramError(Exception):
    """A SCRAM message is malformed or unexpected, or its proof or signature is wrong."""


@frozen
class Verifier:
    """The salted keys that a server stores instead of a password, for one SCRAM mechanism.

    Anyone who steals it can guess passwords offline and impersonate the server, so its ``repr`` shows no secret.
    """

    mechanism: str
    salt: bytes = field(repr=False)
    iterations: int
    stored_key: bytes = field(repr=False)
    server_key: bytes = field(repr=False)


def make_verifier(mechanism: str, password: str, salt: bytes = b"", iterations: int = ITERATIONS) -> Verifier:
    """Derive a verifier, which takes some milliseconds by design. An empty `salt` is replaced by a random one."""
    salt = salt or secrets.token_bytes(SALT_BYTES)
    return verifier_of_salted_password(
        mechanism, _salted_password(mechanism, password, salt, iterations), salt, iterations
    )


def verifier_of_salted_password(mechanism: str, salted: bytes, salt: bytes, iterations: int) -> Verifier:
    """Derive a verifier from a password that the client has already hashed with this salt and iteration count."""
    client_key, server_key = _derive_client_server_keys(mechanism, salted)
    return Verifier(mechanism, salt, iterations, _hash(mechanism, client_key), server_key)


def make_verifiers(password: str) -> tuple[Verifier, ...]:
    """Derive a verifier for each mechanism, since one cannot be derived from another."""
    return tuple(make_verifier(mechanism, password) for mechanism in MECHANISMS)


def matches(verifier: Verifier, password: str) -> bool:
    """Return whether `password` matches the verifier. This takes some milliseconds by design."""
    client_key, _ = _derive_client_server_keys(
        verifier.mechanism, _salted_password(verifier.mechanism, password, verifier.salt, verifier.iterations)
    )
    return hmac.compare_digest(_hash(verifier.mechanism, client_key), verifier.stored_key)


@lru_cache(20_000)
def is_for_empty_password(verifier: Verifier) -> bool:
    """Return whether this is a verifier of the empty password. The first call for each takes some milliseconds."""
    return matches(verifier, "")


def decoy_verifier(mechanism: str, user: str, secret: bytes) -> Verifier:
    """Return a decoy verifier for a user that does not exist.

    Like a real one, it always has the same salt for a name, but no password matches it. `secret` must be known only to
    the servers.
    """
    salt = hmac.digest(secret, b"scram salt " + mechanism.encode() + b" " + user.encode(), "sha256")[:SALT_BYTES]
    size = hashlib.new(MECHANISMS[mechanism]).digest_size
    return Verifier(mechanism, salt, ITERATIONS, secrets.token_bytes(size), secrets.token_bytes(size))


class ClientExchange:
    def __init__(self, mechanism: str, user: str, password: str, nonce: str = "") -> None:
        """Start the client side of a SCRAM exchange. An empty `nonce` is replaced by a random one."""
        self._mechanism = mechanism
        self._password = password
        self._nonce = (nonce or secrets.token_urlsafe(24)).encode()
        self._client_first_bare = b"n=" + _escape_name(user) + b",r=" + self._nonce
        self._expected_server_signature = b""

    def first_message(self) -> bytes:
        return b"n,," + self._client_first_bare

    def proof(self, challenge: bytes) -> bytes:
        """Compute the response to the server's challenge, which takes some milliseconds by design.

        Raises ScramError.
        """
        attributes = _parse_attributes(challenge, "rsi")
        nonce = attributes["r"]
        salt = _decode_base64(attributes["s"])
        iterations = int(attributes["i"]) if attributes["i"].isdigit() else 0
        if not nonce.startswith(self._nonce) or len(nonce) == len(self._nonce):
            raise ScramError("the server's SCRAM nonce does not extend the nonce that the client sent")
        if not ITERATIONS_MIN <= iterations <= ITERATIONS_MAX:
            raise ScramError(
                f"the server's iteration count must be {ITERATIONS_MIN} to {ITERATIONS_MAX}, not {iterations}"
            )
        last = b"c=biws,r=" + nonce
        auth_message = b",".join((self._client_first_bare, challenge, last))
        client_key, server_key = _derive_client_server_keys(
            self._mechanism, _salted_password(self._mechanism, self._password, salt, iterations)
        )
        signature = _mac(self._mechanism, _hash(self._mechanism, client_key), auth_message)
        self._expected_server_signature = _mac(self._mechanism, server_key, auth_message)
        return last + b",p=" + base64.b64encode(_xor(client_key, signature))

    def finish(self, signature: bytes) -> None:
        """Verify the server's signature. Raises ScramError if the server cannot prove that it has this user's
        verifier.
        """
        given = _decode_base64(_parse_attributes(signature, "v")["v"])
        if not self._expected_server_signature or not hmac.compare_digest(given, self._expected_server_signature):
            raise ScramError(
                "the server's signature is invalid: it does not know this user's password, and may be an impostor"
            )


class ServerExchange:
    """The server's side of one login, from the client's first message on."""

    def __init__(self, mechanism: str, first: bytes) -> None:
        """Parse the client's `first` message for one of MECHANISMS. Raises ScramError if it is malformed."""
        header = _NO_BINDING.match(first[:MESSAGE_BYTES_MAX])
        if header is None:
            raise ScramError("the first message must begin with 'n,,', because channel binding is not supported")
        self._mechanism = mechanism
        self._gs2_header = header[0]
        self._client_first_bare = first[header.end() :]
        attributes = _parse_attributes(self._client_first_bare, "nr")
        self.user = unescaped_name(attributes["n"])
        if header[2] and unescaped_name(header[2]) != self.user:
            raise ScramError("signing in on behalf of another user is not supported")
        self._nonce = self._clients_nonce = attributes["r"]
        self._challenge = b""
        self._verifier: Verifier | None = None

    def challenge(self, verifier: Verifier, nonce: str = "") -> bytes:
        """Return the server's challenge. `nonce` is the server's part of the nonce, and is random if empty."""
        assert verifier.mechanism == self._mechanism, "a verifier serves one mechanism"
        self._verifier = verifier
        self._nonce += (nonce or secrets.token_urlsafe(24)).encode()
        salt = base64.b64encode(verifier.salt)
        iterations = str(verifier.iterations).encode()
        self._challenge = b"r=" + self._nonce + b",s=" + salt + b",i=" + iterations
        return self._challenge

    def finish(self, proof: bytes) -> bytes | None:
        """Verify the proof, and return the server's signature, or None if the password is wrong.

        This takes only microseconds, so the caller must rate-limit failures. Raises ScramError if the message is
        malformed.
        """
        verifier = self._verifier
        assert verifier is not None, "the challenge comes first"
        attributes = _parse_attributes(proof, "crp")
        # librdkafka before 2.6.1 repeats its own part at the start of the nonce. The server's part is still included.
        if (
            attributes["r"] not in (self._nonce, self._clients_nonce + self._nonce)
            or _decode_base64(attributes["c"]) != self._gs2_header
        ):
            raise ScramError("the client's SCRAM proof belongs to another login attempt")
        last = proof.rpartition(b",p=")[0]
        auth_message = b",".join((self._client_first_bare, self._challenge, last))
        signature = _mac(self._mechanism, verifier.stored_key, auth_message)
        given = _decode_base64(attributes["p"])
        if len(given) != len(signature):
            return None
        if not hmac.compare_digest(_hash(self._mechanism, _xor(given, signature)), verifier.stored_key):
            return None
        return b"v=" + base64.b64encode(_mac(self._mechanism, verifier.server_key, auth_message))


def _salted_password(mechanism: str, password: str, salt: bytes, iterations: int) -> bytes:
    return hashlib.pbkdf2_hmac(MECHANISMS[mechanism], password.encode(), salt, iterations)


def _derive_client_server_keys(mechanism: str, salted: bytes) -> tuple[bytes, bytes]:
    """Derive the client key and the server key from the salted password."""
    return _mac(mechanism, salted, b"Client Key"), _mac(mechanism, salted, b"Server Key")


def _mac(mechanism: str, key: bytes, text: bytes) -> bytes:
    return hmac.digest(key, text, MECHANISMS[mechanism])


def _hash(mechanism: str, text: bytes) -> bytes:
    return hashlib.new(MECHANISMS[mechanism], text).digest()


def _xor(left: bytes, right: bytes) -> bytes:
    return bytes(a ^ b for a, b in zip(left, right, strict=True))


def _parse_attributes(message: bytes, names: str) -> dict[str, bytes]:
    """Parse the attributes `names`, with which `message` must begin in this order.

    More attributes may follow. A leading ``m``, which marks a mandatory extension, is rejected. Raises ScramError.
    """
    if len(message) > MESSAGE_BYTES_MAX:
        raise ScramError(f"a SCRAM message can have at most {MESSAGE_BYTES_MAX} bytes")
    parts = message.split(b",")
    attributes: dict[str, bytes] = {}
    for name, part in zip(names, [*parts, *[b""] * len(names)], strict=False):
        if not part.startswith(name.encode() + b"=") or len(part) < 3:
            raise ScramError(f"the SCRAM message lacks the attribute '{name}'")
        attributes[name] = part[2:]
    return attributes


def _decode_base64(text: bytes) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except binascii.Error:
        raise ScramError("the SCRAM message has an attribute that is not valid base64") from None


def _escape_name(name: str) -> bytes:
    return name.replace("=", "=3D").replace(",", "=2C").encode()


def unescaped_name(name: bytes) -> str:
    """Decode a user name or authorization id, in which "," and "=" are escaped (RFC 5801). Raises ScramError."""
    try:
        text = name.decode()
    except UnicodeDecodeError:
        raise ScramError("the user name is not valid UTF-8") from None
    if re.search("=(?!2C|3D)", text):
        raise ScramError("the user name has an invalid '=' escape: only =2C and =3D are allowed")
    return text.replace("=2C", ",").replace("=3D", "=")

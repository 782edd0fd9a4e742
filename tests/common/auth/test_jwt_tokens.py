"""JWT verification, with keys in files and on a local HTTPS server."""

from __future__ import annotations

import json
import time
from base64 import urlsafe_b64decode, urlsafe_b64encode
from codecs import BOM_UTF8
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from raftmq.common.auth.jwt_tokens import RETRY_S, TokenVerifier, read_keys
from raftmq.common.auth.token_identity import Issuer
from raftmq.errors import Unauthenticated, Unavailable
from tests.support.openid import server_context, trusted_certificate

ISSUER = "https://issuer.test/"
AUDIENCE = "raftmq"
EC = ec.generate_private_key(ec.SECP256R1())
ED = ed25519.Ed25519PrivateKey.generate()


def pem(key: Any) -> bytes:
    found: bytes = key.public_key().public_bytes(
        serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return found


def key_set(**keys: Any) -> bytes:
    make = {
        ec.EllipticCurvePrivateKey: jwt.algorithms.ECAlgorithm,
        ed25519.Ed25519PrivateKey: jwt.algorithms.OKPAlgorithm,
    }
    of = {name: next(cls for kind, cls in make.items() if isinstance(key, kind)) for name, key in keys.items()}
    return json.dumps(
        {"keys": [{**of[name].to_jwk(key.public_key(), as_dict=True), "kid": name} for name, key in keys.items()]}
    ).encode()


def token(key: Any = EC, algorithm: str = "ES256", kid: str | None = None, **changes: Any) -> str:
    claims = {"iss": ISSUER, "aud": AUDIENCE, "sub": "billing", "exp": int(time.time()) + 60} | changes
    headers = None if kid is None else {"kid": kid}
    present = {name: value for name, value in claims.items() if value is not None}
    return jwt.encode(present, key and jwt.Key.load(key, algorithm), algorithm=algorithm, headers=headers)


@pytest.fixture
def verifier(tmp_path: Path) -> TokenVerifier:
    (tmp_path / "keys.pem").write_bytes(BOM_UTF8 + pem(EC) + pem(ED))
    return TokenVerifier([Issuer(ISSUER, AUDIENCE, tmp_path / "keys.pem")])


async def test_valid_jwt_yields_its_user_and_expiry(verifier: TokenVerifier) -> None:
    expires = int(time.time()) + 90
    assert (await verifier.verify(token(exp=expires))).expires_s == expires
    assert (await verifier.verify(token(ED, "EdDSA", aud=["other", AUDIENCE]))).name == "billing"


async def test_jwt_is_verified_with_the_keys_and_user_prefix_configured_for_its_audience(tmp_path: Path) -> None:
    (tmp_path / "shop").write_bytes(pem(EC))
    (tmp_path / "billing").write_bytes(pem(ED))
    verifier = TokenVerifier(Issuer(ISSUER, name, tmp_path / name, prefix=f"{name}:") for name in ("shop", "billing"))
    assert (await verifier.verify(token(aud="shop", sub="a"))).name == "shop:a"
    assert (await verifier.verify(token(ED, "EdDSA", aud=["billing", "shop"], sub="a"))).name == "billing:a"
    with pytest.raises(Unauthenticated, match="not signed by a key of its issuer"):
        await verifier.verify(token(aud="billing"))


async def test_jwt_from_an_issuer_with_a_fast_clock_is_accepted(verifier: TokenVerifier) -> None:
    """RFC 7519 delays a token only by `nbf`, and clocks differ."""
    ahead = int(time.time()) + 30
    assert (await verifier.verify(token(iat=ahead, nbf=ahead))).name == "billing"
    assert (await verifier.verify(token(iat=ahead + 3_600))).name == "billing"


@pytest.mark.parametrize("named", [None, "EdDSA", "Ed25519"])
@pytest.mark.parametrize("algorithm", ["EdDSA", "Ed25519"])
async def test_jwt_algorithm_may_be_named_eddsa_or_ed25519(algorithm: str, named: str | None, tmp_path: Path) -> None:
    keys = json.loads(key_set(a=ED))
    keys["keys"][0].pop("alg", None)
    if named is not None:
        keys["keys"][0]["alg"] = named
    (tmp_path / "keys").write_text(json.dumps(keys))
    verifier = TokenVerifier([Issuer(ISSUER, AUDIENCE, tmp_path / "keys")])
    head, content, _ = token(ED, "EdDSA", kid="a").split(".")
    head = _text({**json.loads(_bytes(head)), "alg": algorithm})
    signature = urlsafe_b64encode(ED.sign(f"{head}.{content}".encode())).decode().rstrip("=")
    assert (await verifier.verify(f"{head}.{content}.{signature}")).name == "billing"


def _bytes(part: str) -> bytes:
    return urlsafe_b64decode(part + "=" * (-len(part) % 4))


def _text(part: object) -> str:
    return urlsafe_b64encode(json.dumps(part).encode()).decode().rstrip("=")


@pytest.mark.parametrize(
    "changes, reason",
    [
        ({"exp": 1_000_000_000}, "the token has expired"),
        ({"exp": None}, '"exp"'),
        ({"sub": None}, "the token has no claim"),
        ({"sub": ""}, "is not a valid user name"),
        ({"aud": "other"}, "meant for another audience"),
        ({"aud": None}, '"aud"'),
        ({"iss": "https://other.test/"}, "issuer is not one that this cluster accepts"),
        ({"iss": None}, "issuer is not one that this cluster accepts"),
        ({"nbf": 4_000_000_000}, "not yet valid"),
        ({"key": ec.generate_private_key(ec.SECP256R1())}, "not signed by a key of its issuer"),
        ({"key": pem(EC).hex(), "algorithm": "HS256"}, "not signed by a key of its issuer"),
        ({"key": None, "algorithm": "none"}, "not signed by a key of its issuer"),
    ],
)
async def test_jwt_with_invalid_claims_or_signature_is_rejected(
    verifier: TokenVerifier, changes: dict[str, Any], reason
) -> None:
    with pytest.raises(Unauthenticated, match=reason):
        await verifier.verify(token(**changes))


@pytest.mark.parametrize("text", ["", "x", "a.b.c", "é", "x" * 40_000, ".".join(["W1tb" * 1000] * 3)])
async def test_malformed_jwt_is_rejected(verifier: TokenVerifier, text: str) -> None:
    with pytest.raises(Unauthenticated):
        await verifier.verify(text)


def test_jwt_issuer_key_file_with_a_weak_private_or_symmetric_key_is_rejected(tmp_path: Path) -> None:
    weak = rsa.generate_private_key(65537, 1024)
    private = EC.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    secret = b'{"keys": [{"kty": "oct", "k": "c2VjcmV0"}, 7, {"kty": "EC"}]}'
    file = tmp_path / "keys"
    for data in (pem(weak), private, secret, b"[]", b'{"keys": 1}', b"", b"\xff"):
        file.write_bytes(data)
        with pytest.raises(ValueError):
            read_keys(file)


async def test_jwt_issuer_keys_are_reloaded_and_the_last_good_keys_are_kept_if_the_file_is_missing(
    tmp_path: Path,
) -> None:
    now = [0.0]
    file = tmp_path / "keys.json"
    verifier = TokenVerifier([Issuer(ISSUER, AUDIENCE, file)], lambda: now[0])
    with pytest.raises(Unavailable, match=r"keys\.json"):
        await verifier.verify(token(kid="a"))
    file.write_bytes(key_set(a=EC))
    now[0] += RETRY_S
    assert (await verifier.verify(token(kid="a"))).name == "billing"
    file.unlink()
    now[0] += 10_000
    assert (await verifier.verify(token(kid="a"))).name == "billing"
    file.write_bytes(key_set(a=EC, b=ED))
    now[0] += RETRY_S
    assert (await verifier.verify(token(ED, "EdDSA", kid="b"))).name == "billing"
    # The token has that key's id, but another key's signature.
    with pytest.raises(Unauthenticated, match="not signed by a key of its issuer"):
        await verifier.verify(token(EC, kid="b"))


class _Pages(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.server.asked.append(self.path)  # type: ignore[attr-defined]
        if self.path == "/moved":
            self.send_response(302)
            self.send_header("Location", "/keys")
            self.end_headers()
            return
        if self.path == "/closed" or not self.headers["User-Agent"].startswith("raftmq/"):
            self.send_error(403)
            return
        body = key_set(a=EC)
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def issuer(tmp_path: Path) -> Iterator[HTTPServer]:
    """An issuer on this machine, whose certificate this process trusts."""
    with trusted_certificate(tmp_path) as certificate, HTTPServer(("127.0.0.1", 0), _Pages) as server:
        server.asked = []  # type: ignore[attr-defined]
        server.socket = server_context(certificate).wrap_socket(server.socket, server_side=True)
        serving = Thread(target=server.serve_forever, args=(0.01,))
        serving.start()
        yield server
        server.shutdown()
        serving.join()


async def test_jwt_issuer_keys_are_fetched_over_https_without_following_redirects(issuer: HTTPServer) -> None:
    address = f"https://localhost:{issuer.server_port}"
    verifier = TokenVerifier([Issuer(ISSUER, AUDIENCE, f"{address}/keys")])
    assert (await verifier.verify(token(kid="a"))).name == "billing"
    with pytest.raises(OSError, match="302"):
        read_keys(f"{address}/moved")
    with pytest.raises(OSError, match="the node sends no credentials there"):
        read_keys(f"{address}/closed")
    with pytest.raises(ValueError, match="https"):
        read_keys(f"http://localhost:{issuer.server_port}/keys")
    assert issuer.asked == ["/keys", "/moved", "/closed"]  # type: ignore[attr-defined]


async def test_unknown_jwt_key_is_a_temporary_failure_while_the_issuer_is_down(tmp_path: Path) -> None:
    now = [0.0]
    (keys := tmp_path / "keys").write_bytes(key_set(old=EC))
    verifier = TokenVerifier([Issuer(ISSUER, AUDIENCE, keys)], lambda: now[0])
    await verifier.verify(token(kid="old"))
    keys.unlink()
    now[0] += RETRY_S
    with pytest.raises(Unavailable):
        await verifier.verify(token(ED, "EdDSA", kid="new"))
    assert (await verifier.verify(token(kid="old"))).name == "billing"

"""Certificate logins for clusters whose TLS handshake does not request a client certificate (``client_certificates:
false``).

The client signs the node's challenge with its certificate's private key. The result is a JSON Web Token with the
certificate chain in the ``x5c`` header (RFC 7515), the audience ``raftmq login``, and the challenge in the ``nonce``
claim. This module does no I/O.
"""

from __future__ import annotations

import base64
import datetime as dt
import time

import jwt
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509 import verification
from cryptography.x509.oid import ExtendedKeyUsageOID

from raftmq.common.auth.jwt_tokens import USABLE, algorithms_of, verified_claims
from raftmq.common.auth.principals import AlternativeNameKind, certificate_user_name
from raftmq.common.auth.sessions import TOKEN_BYTES_MAX
from raftmq.common.tls.certificate_watch import CertificateWatch
from raftmq.common.tls.certificates import subject_names
from raftmq.common.tls.pem import Pems, blocks
from raftmq.errors import Unauthenticated

AUDIENCE = "raftmq login"
VALID_S = 60
CHAIN_MAX = 5
_NO_MATCH = "the certificate is not signed by an authority that the cluster trusts, or it has expired"


def make_assertion(pems: Pems, challenge: str) -> bytes:
    """Create a login assertion: a JSON Web Token with the server's `challenge`, signed with the certificate and key in
    `pems`. Raises Unauthenticated if the key type is unsupported.
    """
    key = serialization.load_pem_private_key(pems.key, None)
    chain = [x509.load_pem_x509_certificate(pem) for label, pem in blocks(pems.certificate) if label == "CERTIFICATE"]
    content = {"aud": AUDIENCE, "nonce": challenge, "exp": int(time.time()) + VALID_S}
    ders = [base64.b64encode(certificate.public_bytes(serialization.Encoding.DER)).decode() for certificate in chain]
    if not (algorithms := algorithms_of(chain[0].public_key())):
        kind = type(key).__name__.removesuffix("PrivateKey")
        size = f" of {bits} bits" if (bits := getattr(key, "key_size", 0)) else ""
        raise Unauthenticated(f"the certificate's key ({kind}{size}) cannot sign a login: it must be {USABLE}")
    signing_key = jwt.Key.load(key, algorithms[0])  # type: ignore[arg-type]
    return jwt.encode(content, signing_key, headers={"x5c": ders}).encode()


def check_assertion(
    data: bytes,
    roots: bytes,
    challenge: str,
    user_name_from: AlternativeNameKind | None = None,
    watch: CertificateWatch | None = None,
) -> tuple[str, int]:
    """Verify an assertion, and return the certificate's user name and its expiry in Unix seconds.

    `roots` holds the trusted certificate authorities as PEM. Raises Unauthenticated.
    """
    if len(data) > TOKEN_BYTES_MAX:
        raise Unauthenticated(
            f"the signed token (JWT) of the certificate login is too long: the limit is {TOKEN_BYTES_MAX} bytes"
        )
    try:
        listed = jwt.get_unverified_header(data).get("x5c")
        if not isinstance(listed, list) or not 0 < len(listed) <= CHAIN_MAX:
            raise Unauthenticated("the signed login token (JWT) has no certificate in its 'x5c' header")
        chain = [x509.load_der_x509_certificate(base64.b64decode(text, validate=True)) for text in listed]
        _verify_client_chain(chain, roots)
        key = chain[0].public_key()
        content = verified_claims(data, key, algorithms_of(key), AUDIENCE, ("exp", "aud", "nonce"))
    except verification.VerificationError:
        raise Unauthenticated(_NO_MATCH) from None
    except (jwt.PyJWTError, ValueError, TypeError, RecursionError) as error:
        raise Unauthenticated(f"the signed token (JWT) of the certificate login is invalid: {error}") from None
    if content["nonce"] != challenge:
        raise Unauthenticated(
            "the token (JWT) of the certificate login was signed for a different challenge: start the login again"
        )
    user = certificate_user_name(*subject_names(chain[0]), user_name_from)
    if watch is not None:
        watch.note_pem(user, chain[0].public_bytes(Encoding.PEM))
    return user, int(chain[0].not_valid_after_utc.timestamp())


def _verify_client_chain(chain: list[x509.Certificate], roots: bytes) -> None:
    """Raise VerificationError unless the first certificate is a client certificate that chains to one of `roots`."""
    trusted = verification.Store(x509.load_pem_x509_certificates(roots))
    # A client certificate need not have subject alternative names, although the default policy requires them.
    policy = verification.PolicyBuilder().store(trusted).time(dt.datetime.now(dt.UTC))
    any_extensions = verification.ExtensionPolicy.permit_all()
    authorities = any_extensions.require_present(x509.BasicConstraints, verification.Criticality.AGNOSTIC, None)
    policy = policy.extension_policies(ca_policy=authorities, ee_policy=any_extensions)
    policy.build_client_verifier().verify(chain[0], chain[1:])
    try:
        uses = chain[0].extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except x509.ExtensionNotFound:
        return
    if ExtendedKeyUsageOID.CLIENT_AUTH not in uses:
        raise verification.VerificationError("the certificate is not valid for client authentication")

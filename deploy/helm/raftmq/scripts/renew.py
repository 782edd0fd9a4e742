"""Renews the node certificates that the chart has issued, once half of their lifetime has passed.

Running nodes load the new files without a restart.
"""

import base64
import os
from datetime import UTC, datetime, timedelta

import kubernetes_api as api
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

CLOCK_SKEW = timedelta(hours=1)
PEM = serialization.Encoding.PEM


def renewed_files(files: dict[str, bytes], authority: dict[str, bytes], days: int, now: datetime) -> dict[str, bytes]:
    """Return a new key and certificate for each node certificate in `files` that is due, with the same names."""
    issuer = x509.load_pem_x509_certificate(authority["ca.pem"])
    signer = serialization.load_pem_private_key(authority["ca.key"], None)
    assert isinstance(signer, rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey)
    renewed = {}
    for name, pem in files.items():
        if not (name.startswith("node-") and name.endswith(".pem")):
            continue
        old = x509.load_pem_x509_certificate(pem)
        if old.not_valid_after_utc - now > timedelta(days=days) / 2:
            continue
        key = ec.generate_private_key(ec.SECP256R1())
        draft = (
            x509.CertificateBuilder(issuer.subject, old.subject, key.public_key(), x509.random_serial_number())
            .not_valid_before(now - CLOCK_SKEW)
            .not_valid_after(now + timedelta(days=days))
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False)
        )
        for kind in (x509.BasicConstraints, x509.ExtendedKeyUsage, x509.SubjectAlternativeName):
            extension = old.extensions.get_extension_for_oid(kind.oid)
            draft = draft.add_extension(extension.value, extension.critical)
        renewed[name] = draft.sign(signer, hashes.SHA256()).public_bytes(PEM)
        renewed[name.removesuffix(".pem") + ".key"] = key.private_bytes(
            PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
    return renewed


def decoded(data: dict[str, str]) -> dict[str, bytes]:
    return {name: base64.b64decode(text) for name, text in data.items()}


def main() -> None:
    release = os.environ["RELEASE"]
    path = api.secret(f"{release}-tls")
    secret = api.call("GET", path)
    authority = api.call("GET", api.secret(f"{release}-authority"))
    if secret is None or authority is None:
        raise SystemExit(f"the Secret {release}-tls or {release}-authority is missing: run 'helm upgrade'")
    days = int(os.environ["VALID_FOR_DAYS"])
    renewed = renewed_files(decoded(secret["data"]), decoded(authority["data"]), days, datetime.now(UTC))
    if not renewed:
        print("no certificate is due")
        return
    secret["data"] |= {name: base64.b64encode(content).decode() for name, content in renewed.items()}
    kept = ("name", "labels", "annotations", "resourceVersion")
    secret["metadata"] = {key: value for key, value in secret["metadata"].items() if key in kept}
    # Helm stays the manager of these fields. With any other, its next upgrade would fail with a conflict.
    api.call("APPLY", path, secret, manager="helm")
    print(f"renewed {', '.join(sorted(renewed))}")


if __name__ == "__main__":
    main()

"""Parses certificates and keys, and explains their problems in terms that help an operator fix them."""

from __future__ import annotations

import datetime as dt
from contextlib import suppress
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import serialization
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.tls.pem import CertificateError, Pems


@frozen
class Certificate:
    subject: str
    """The common name, which for a client is the name of its user."""
    names: tuple[str, ...]
    """The DNS names and IP addresses for which the certificate is valid."""
    issuer: str
    not_before: dt.datetime
    not_after: dt.datetime
    is_ca: bool
    can_serve: bool
    can_dial: bool

    def validity_problem(self, now: dt.datetime | None = None) -> str:
        """Return why the certificate is invalid for any use at this time, or "" if it is valid."""
        now = now or dt.datetime.now(dt.UTC)
        if now > self.not_after:
            return f"it expired on {self.not_after:%Y-%m-%d %H:%M} UTC"
        if now < self.not_before:
            return f"it is not valid before {self.not_before:%Y-%m-%d %H:%M} UTC: check this machine's clock"
        return ""


def parse(pem: bytes, source: Path | str) -> Certificate:
    """Parse the first certificate of a PEM text. Raises CertificateError."""
    return parse_all(pem, source)[0]


def parse_all(pem: bytes, source: Path | str) -> list[Certificate]:
    """Parse all certificates of a PEM text, which must have at least one. Raises CertificateError."""
    try:
        return [_from_x509(certificate) for certificate in x509.load_pem_x509_certificates(pem)]
    except ValueError, x509.DuplicateExtension, x509.UnsupportedGeneralNameType, x509.InvalidVersion:
        raise CertificateError(f"{source} holds no certificate in PEM form ('-----BEGIN CERTIFICATE-----')") from None


def check_pair(pems: Pems, certificate_file: Path | str, key_file: Path | str) -> Certificate:
    """Check that the key matches the certificate and that it is valid now, and return it. Raises CertificateError."""
    certificate = parse(pems.certificate, certificate_file)
    try:
        key = serialization.load_pem_private_key(pems.key, None)
    except TypeError:
        raise CertificateError(
            f"the key in {key_file} is encrypted with a passphrase, which raftmq does not support"
        ) from None
    except ValueError:
        raise CertificateError(f"{key_file} holds no private key in PEM form") from None
    if key.public_key() != x509.load_pem_x509_certificate(pems.certificate).public_key():
        raise CertificateError(f"the key in {key_file} does not match the certificate in {certificate_file}")
    if problem := certificate.validity_problem():
        raise CertificateError(f"the certificate in {certificate_file} cannot be used: {problem}")
    return certificate


def is_signed_by(pem: bytes, authorities: bytes) -> bool:
    """Return whether one of `authorities` has signed the first certificate of `pem`, even if that has expired."""
    certificate = x509.load_pem_x509_certificates(pem)[0]
    for authority in x509.load_pem_x509_certificates(authorities):
        with suppress(ValueError, TypeError, InvalidSignature):
            certificate.verify_directly_issued_by(authority)
            return True
    return False


def _from_x509(certificate: x509.Certificate) -> Certificate:
    alternatives = _extension(certificate, x509.SubjectAlternativeName) or ()
    constraints = _extension(certificate, x509.BasicConstraints)
    uses = _extension(certificate, x509.ExtendedKeyUsage)  # None: it may be used for everything
    return Certificate(
        subject=_common_name(certificate.subject),
        names=tuple(str(name.value) for name in alternatives if isinstance(name, x509.DNSName | x509.IPAddress)),
        issuer=_common_name(certificate.issuer),
        not_before=certificate.not_valid_before_utc,
        not_after=certificate.not_valid_after_utc,
        is_ca=constraints is not None and constraints.ca,
        can_serve=uses is None or ExtendedKeyUsageOID.SERVER_AUTH in uses,
        can_dial=uses is None or ExtendedKeyUsageOID.CLIENT_AUTH in uses,
    )


def subject_names(certificate: x509.Certificate) -> tuple[str | None, list[tuple[str, str]]]:
    """Return the common name, if there is one, and the alternative names as pairs of kind and name."""
    kinds = {x509.DNSName: "dns", x509.UniformResourceIdentifier: "uri", x509.RFC822Name: "email"}
    alternatives = _extension(certificate, x509.SubjectAlternativeName) or ()
    common_names = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return (
        str(common_names[0].value) if common_names else None,
        [(kinds[type(name)], name.value) for name in alternatives if type(name) in kinds],
    )


def pem_subject_names(pem: bytes) -> tuple[str | None, list[tuple[str, str]]]:
    """Return the common name and the alternative names of a PEM certificate, or ``(None, [])`` if it is invalid."""
    try:
        return subject_names(x509.load_pem_x509_certificate(pem))
    except ValueError, x509.DuplicateExtension, x509.UnsupportedGeneralNameType:
        return None, []


def _common_name(name: x509.Name) -> str:
    attributes = name.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(attributes[0].value) if attributes else ""


def _extension[ExtensionT: x509.ExtensionType](
    certificate: x509.Certificate, kind: type[ExtensionT]
) -> ExtensionT | None:
    try:
        return certificate.extensions.get_extension_for_class(kind).value
    except x509.ExtensionNotFound:
        return None

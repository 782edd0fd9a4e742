"""Stand-ins for cert-manager and the Prometheus Operator, which act on the chart's objects as those would."""

from __future__ import annotations

import sys
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from tests.integration.kubernetes.control_plane import ControlPlane

KINDS = {"Issuer": "cert-manager.io", "Certificate": "cert-manager.io", "PodMonitor": "monitoring.coreos.com"}
USAGES = {"server auth": ExtendedKeyUsageOID.SERVER_AUTH, "client auth": ExtendedKeyUsageOID.CLIENT_AUTH}
_SCRAPE = """
import base64, http.client, socket, ssl, sys
address, port, name, path, ca, login = sys.argv[1:]
connection = http.client.HTTPConnection(name)
plain = socket.create_connection((address, port))
connection.sock = ssl.create_default_context(cadata=ca).wrap_socket(plain, server_hostname=name)
connection.request("GET", path, headers={"Authorization": "Basic " + base64.b64encode(login.encode()).decode()})
print(connection.getresponse().read().decode())
"""


def define_kinds(plane: ControlPlane) -> None:
    """Define the operators' kinds, without their schemas."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    versions = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
    for kind, group in KINDS.items():
        names = {"kind": kind, "plural": f"{kind.lower()}s"}
        plane.apply(
            {
                "apiVersion": "apiextensions.k8s.io/v1",
                "kind": "CustomResourceDefinition",
                "metadata": {"name": f"{names['plural']}.{group}"},
                "spec": {"group": group, "scope": "Namespaced", "names": names, "versions": versions},
            }
        )


def issue_certificates(plane: ControlPlane) -> set[str]:
    """Issue or renew every Certificate from its CA Issuer, and return the new certificates."""
    issued = set()
    for spec in (one["spec"] for one in plane.get("certificates.cert-manager.io")["items"]):
        authority = plane.secret(plane.get("issuer", spec["issuerRef"]["name"])["spec"]["ca"]["secretName"])
        key = ec.generate_private_key(ec.SECP256R1())
        now = datetime.now(UTC)
        names = [*map(x509.DNSName, spec["dnsNames"]), *(x509.IPAddress(ip_address(ip)) for ip in spec["ipAddresses"])]
        builder = x509.CertificateBuilder(
            issuer_name=x509.load_pem_x509_certificate(authority["tls.crt"].encode()).subject,
            subject_name=x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, spec["commonName"])]),
            public_key=key.public_key(),
            serial_number=x509.random_serial_number(),
            not_valid_before=now,
            not_valid_after=now + timedelta(hours=int(spec["duration"].partition("h")[0])),
        )
        usages = x509.ExtendedKeyUsage([USAGES[usage] for usage in spec["usages"] if usage in USAGES])
        builder = builder.add_extension(x509.SubjectAlternativeName(names), False).add_extension(usages, False)
        signer: Any = serialization.load_pem_private_key(authority["tls.key"].encode(), None)
        pem = serialization.Encoding.PEM
        certificate = builder.sign(signer, hashes.SHA256()).public_bytes(pem).decode()
        private = key.private_bytes(pem, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption())
        plane.put_secret(spec["secretName"], {"tls.crt": certificate, "tls.key": private.decode()})
        issued.add(certificate)
    return issued


def scrape(plane: ControlPlane, monitor: str) -> list[str]:
    """Return the metrics of each pod that a PodMonitor selects."""
    spec = plane.get("podmonitor", monitor)["spec"]
    (endpoint,) = spec["podMetricsEndpoints"]
    tls = endpoint["tlsConfig"]
    login = endpoint["basicAuth"]
    references = (tls["ca"]["secret"], login["username"], login["password"])
    ca, user, password = (plane.secret(one["name"])[one["key"]] for one in references)
    selector = ",".join(f"{key}={value}" for key, value in spec["selector"]["matchLabels"].items())
    pages = []
    for pod in plane.get("pods", f"--selector={selector}")["items"]:
        ports = {one["name"]: one["containerPort"] for one in pod["spec"]["containers"][0]["ports"]}
        target = (pod["status"]["podIP"], str(ports[endpoint["port"]]), tls["serverName"], endpoint["path"])
        pages.append(plane.run(sys.executable, "-c", _SCRAPE, *target, ca, f"{user}:{password}").stdout)
    return pages

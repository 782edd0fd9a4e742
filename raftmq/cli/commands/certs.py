"""``raftmq certs`` manages a private certificate authority (CA), and the certificates of nodes and clients."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated

import typer

from raftmq.cli import output
from raftmq.cli.command_runner import DEFAULT_CONFIG, ConfigOption, JsonOption, edge
from raftmq.cli.duration_options import duration_option
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.common.tls.certificate_authority import AUTHORITY_DAYS, CERTIFICATE_DAYS, Authority
from raftmq.common.tls.certificates import Certificate, parse
from raftmq.common.tls.pem import CertificateError, blocks, read
from raftmq.config.certificates import CertificateDirectory, make, write

app = typer.Typer(help="Create, renew and list TLS certificates.", no_args_is_help=True)

DaysOption = Annotated[
    int, duration_option("--valid-for", "Validity period of the new certificates.", unit="d", low=1, high=36500)
]


@contextmanager
def signing() -> Iterator[None]:
    """Convert a CertificateError from signing to a usage error that says to run the command on the host with the CA
    key.
    """
    try:
        yield
    except CertificateError as error:
        hint = "'raftmq certs create' creates a certificate authority; run this command where its key is"
        raise CommandError(str(error), hint=hint, code=ExitCode.USAGE) from None


def _authority(folder: CertificateDirectory) -> Authority:
    with signing():
        return folder.authority()


@app.command()
@edge()
def create(days: DaysOption = CERTIFICATE_DAYS, config: ConfigOption = DEFAULT_CONFIG) -> None:
    """Create a certificate authority (CA), certificates for the nodes and the administrator, and the secret from which
    SQS access keys are derived.

    Existing files are kept. The nodes use the certificates once the configuration file has a 'tls:' section.
    """
    folder = CertificateDirectory.of(config)
    with signing():
        written = make(folder, days)
    for file in written:
        output.notice(f"wrote {_shown(file)}")
    if not written:
        output.notice("all certificates exist already; 'raftmq certs renew' issues new ones")
    if folder.config.tls is None:
        output.notice(
            f"Next: write this into {config}, and restart the nodes one at a time. They also accept plain text until "
            f"all clients have certificates and ACLs. Then 'raftmq cluster status' shows the remaining steps to secure "
            f"the cluster"
            "\n\ntls:\n  allow_plain_text: true"
        )
    if len({node.host for node in folder.config.nodes}) > 1:
        output.notice(
            f"Copy {folder.tls.ca.name}, {folder.tls.seed_file.name} and each node's certificate and key to that "
            f"node's host. Keep {folder.key.name} here: anyone who has it can issue certificates"
        )


@app.command()
@edge()
def renew(days: DaysOption = CERTIFICATE_DAYS, config: ConfigOption = DEFAULT_CONFIG) -> None:
    """Issue new certificates for all nodes and the administrator, signed by the newest CA.

    Running nodes load the new files within seconds after you copy them to their hosts.
    """
    folder = CertificateDirectory.of(config)
    for file in folder.issue(_authority(folder), days=days, replace=True):
        output.notice(f"wrote {_shown(file)}")


@app.command()
@edge()
def client(
    name: Annotated[
        str,
        typer.Argument(
            metavar="NAME",
            help="The client's user name, which becomes the certificate's common name.",
            show_default=False,
        ),
    ],
    out: Annotated[
        Path | None,
        typer.Option(
            "--out", metavar="FILE", help="The file to write. Default: NAME.pem, next to the other certificates."
        ),
    ] = None,
    days: DaysOption = CERTIFICATE_DAYS,
    config: ConfigOption = DEFAULT_CONFIG,
) -> None:
    """Issue a client certificate, as one file for raftmq.connect(..., tls="NAME.pem")."""
    if not re.fullmatch(r"[\w][\w.@-]{0,62}", name):
        raise typer.BadParameter(
            f"'{name}' is not a valid name: use letters, digits, '.', '_', '@' and '-'", param_hint="NAME"
        )
    folder = CertificateDirectory.of(config)
    output.notice(f"wrote {_shown(folder.issue_client(_authority(folder), name, days, out))}")


@app.command()
@edge()
def authority(
    drop_old: Annotated[
        bool, typer.Option("--drop-old", help="Stop trusting all certificate authorities except the newest.")
    ] = False,
    config: ConfigOption = DEFAULT_CONFIG,
) -> None:
    """Rotate the certificate authority (CA) without downtime.

    This takes three steps. After each one, copy the files to all hosts and wait until 'raftmq certs list' shows them
    there.

    \b
    raftmq certs authority               # trust a new CA in addition to the old one
    raftmq certs renew                   # reissue node and administrator certificates; then reissue those of clients
    raftmq certs authority --drop-old    # stop trusting the old CA
    """
    folder = CertificateDirectory.of(config)
    newest = _authority(folder)
    if drop_old:
        write(folder.tls.ca, newest.certificate)
        output.notice(f"wrote {_shown(folder.tls.ca)}: certificates from any other CA are now rejected")
        return
    made = Authority.create(f"{folder.config.cluster} authority", AUTHORITY_DAYS)
    trusted = [pem for label, pem in blocks(read(folder.tls.ca)) if label == "CERTIFICATE"]
    write(folder.tls.ca, b"".join([made.certificate, *trusted]))
    write(folder.key, made.key, secret=True)
    output.notice(
        f"wrote {_shown(folder.tls.ca)} and {_shown(folder.key)}. Next, copy the first file to all hosts and clients"
    )


@app.command("list")
@edge()
def list_certificates(as_json: JsonOption = False, config: ConfigOption = DEFAULT_CONFIG) -> None:
    """List the certificates in the CA's directory with their expiry dates. Exits with code 1 if any is invalid."""
    folder = CertificateDirectory.of(config)
    found = list(_found(folder.tls.ca.parent))
    rows = [
        (
            file.name,
            certificate.subject,
            f"{certificate.not_after:%Y-%m-%d %H:%M} UTC",
            certificate.problem() or "valid",
        )
        for file, certificate in found
    ]
    table = output.table("", ("FILE", "FOR", "UNTIL", "STATE"), rows)
    output.show_result([_document(file, certificate) for file, certificate in found], table, as_json=as_json)
    if any(certificate.problem() for _, certificate in found):
        raise typer.Exit(ExitCode.FAILED)


def _found(directory: Path) -> Iterator[tuple[Path, Certificate]]:
    """Yield the first certificate of each file, skipping the CA certificates that follow it."""
    for file in sorted(directory.glob("*.pem")):
        with suppress(CertificateError):
            yield file, parse(read(file), file)


def _document(file: Path, certificate: Certificate) -> dict[str, object]:
    return {
        "file": str(file),
        "for": certificate.subject,
        "names": list(certificate.names),
        "issuer": certificate.issuer,
        "not_before": certificate.not_before.isoformat(),
        "not_after": certificate.not_after.isoformat(),
        "problem": certificate.problem() or None,
    }


def _shown(file: Path) -> str:
    with suppress(ValueError):
        return str(file.relative_to(Path.cwd()))
    return str(file)

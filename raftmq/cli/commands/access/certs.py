"""``raftmq certs`` manages a private certificate authority (CA), and the certificates of nodes and clients."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated

import typer

from raftmq.cli import output
from raftmq.cli.command_runner import DEFAULT_CONFIG, ConfigOption, JsonOption, exit_on_error
from raftmq.cli.duration_options import duration_option
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.common.tls.certificate_authority import AUTHORITY_DAYS, CERTIFICATE_DAYS, Authority
from raftmq.common.tls.certificates import Certificate, is_signed_by, parse
from raftmq.common.tls.pem import CertificateError, certificates_in, read
from raftmq.config.certificates import CertificateDirectory, make, write

app = typer.Typer(help="Create, renew and list TLS certificates.", no_args_is_help=True)

DaysOption = Annotated[
    int, duration_option("--valid-for", "Validity period of the new certificates.", unit="d", low=1, high=36500)
]


@contextmanager
def explain_signing_errors() -> Iterator[None]:
    """Convert a CertificateError from signing to a usage error that says to run the command on the host with the CA
    key. A file that must not be overwritten is a usage error too.
    """
    try:
        yield
    except CertificateError as error:
        hint = "'raftmq certs create' creates a certificate authority; run this command where its key is"
        raise CommandError(str(error), hint=hint, code=ExitCode.USAGE) from None
    except FileExistsError as error:
        raise CommandError(f"{_display_path(Path(error.filename))}: {error.strerror}", code=ExitCode.USAGE) from None


def _report_written_files(written: Iterable[Path]) -> None:
    for file in written:
        output.print_notice(f"wrote {_display_path(file)}")


def _report_missing_client_files(folder: CertificateDirectory) -> None:
    for file in folder.external_client_files():
        if not file.exists():
            output.print_notice(
                f"skipped {file}, which no longer exists: issue it again with 'raftmq certs client', or remove it "
                f"from {_display_path(folder.index)}"
            )


@app.command()
@exit_on_error()
def create(days: DaysOption = CERTIFICATE_DAYS, config: ConfigOption = DEFAULT_CONFIG) -> None:
    """Create a certificate authority (CA), certificates for the nodes and the administrator, and the secret from which
    SQS access keys are derived.

    Existing files are kept. The nodes use the certificates once the configuration file has a 'tls:' section.
    """
    folder = CertificateDirectory.from_config_file(config)
    with explain_signing_errors():
        written = make(folder, days)
    _report_written_files(written)
    if not written:
        output.print_notice("all certificates exist already; 'raftmq certs renew' issues new ones")
    if folder.config.tls is None:
        output.print_notice(
            f"Next: write this into {config}, and restart the nodes one at a time. They also accept plain text until "
            f"all clients have certificates and ACLs. Then 'raftmq cluster status' shows the remaining steps to secure "
            f"the cluster"
            "\n\ntls:\n  allow_plain_text: true"
        )
    if len({node.host for node in folder.config.nodes}) > 1:
        output.print_notice(
            f"Copy {folder.tls.ca.name}, {folder.tls.seed_file.name} and each node's certificate and key to that "
            f"node's host. Keep {folder.key.name} here: anyone who has it can issue certificates"
        )


@app.command()
@exit_on_error()
def renew(days: DaysOption = CERTIFICATE_DAYS, config: ConfigOption = DEFAULT_CONFIG) -> None:
    """Issue new certificates for all nodes and clients that have one from this CA, signed by the newest CA.

    To leave out a client, delete its file first. Running nodes load the new files within seconds after you copy them to
    their hosts.
    """
    folder = CertificateDirectory.from_config_file(config)
    with explain_signing_errors():
        _report_written_files(folder.renew(folder.authority(), days))
    _report_missing_client_files(folder)


@app.command()
@exit_on_error()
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
    folder = CertificateDirectory.from_config_file(config)
    if out is None and re.fullmatch(r"node-\d+", name):
        raise typer.BadParameter(f"{name}.pem is reserved for a node: name another file with --out", param_hint="NAME")
    with explain_signing_errors():
        _report_written_files([folder.issue_client(folder.authority(), name, days, out)])


@app.command()
@exit_on_error()
def authority(
    drop_old: Annotated[
        bool, typer.Option("--drop-old", help="Stop trusting all certificate authorities except the newest.")
    ] = False,
    config: ConfigOption = DEFAULT_CONFIG,
) -> None:
    """Rotate the certificate authority (CA) without downtime.

    This takes three steps. After each one, copy the files that it wrote to all nodes and clients.

    \b
    raftmq certs authority               # trust a new CA in addition to the old one
    raftmq certs renew                   # reissue the certificates of all nodes and clients
    raftmq certs authority --drop-old    # stop trusting the old CA
    """
    folder = CertificateDirectory.from_config_file(config)
    with explain_signing_errors():
        newest = folder.authority()
        issued = folder.issued_certificates(newest)
    if drop_old:
        if outdated := [_display_path(file) for file, _ in issued if not is_signed_by(read(file), newest.certificate)]:
            raise CommandError(
                f"these certificates are from an old CA, and would be rejected: {', '.join(outdated)}",
                hint="run 'raftmq certs renew' first; to lock a client out, delete its file",
                code=ExitCode.USAGE,
            )
        _report_written_files(folder.replace_trusted_cas(newest.certificate, issued))
        output.print_notice(
            "Next, copy these files to the nodes and clients. They then reject certificates from any other CA"
        )
    else:
        made = Authority.create(newest.name, AUTHORITY_DAYS)
        written = folder.replace_trusted_cas(
            b"".join([made.certificate, *certificates_in(read(folder.tls.ca))]), issued
        )
        write(folder.key, made.key, secret=True)
        _report_written_files(written)
        output.print_notice(
            f"Next, copy these files to the nodes and clients. Keep the new {_display_path(folder.key)} here"
        )
    _report_missing_client_files(folder)


@app.command("list")
@exit_on_error()
def list_certificates(as_json: JsonOption = False, config: ConfigOption = DEFAULT_CONFIG) -> None:
    """List the certificates in the CA's directory with their expiry dates. Exits with code 1 if any is invalid."""
    folder = CertificateDirectory.from_config_file(config)
    certificates = list(_find_certificates(folder.tls.ca.parent))
    rows = [
        (
            file.name,
            certificate.subject,
            f"{certificate.not_after:%Y-%m-%d %H:%M} UTC",
            certificate.validity_problem() or "valid",
        )
        for file, certificate in certificates
    ]
    table = output.table("", ("FILE", "FOR", "UNTIL", "STATE"), rows)
    output.show_result(
        [_certificate_to_json(file, certificate) for file, certificate in certificates], table, as_json=as_json
    )
    if any(certificate.validity_problem() for _, certificate in certificates):
        raise typer.Exit(ExitCode.FAILED)


def _find_certificates(directory: Path) -> Iterator[tuple[Path, Certificate]]:
    """Yield the first certificate of each file, skipping the CA certificates that follow it."""
    for file in sorted(directory.glob("*.pem")):
        with suppress(CertificateError):
            yield file, parse(read(file), file)


def _certificate_to_json(file: Path, certificate: Certificate) -> dict[str, object]:
    return {
        "file": str(file),
        "for": certificate.subject,
        "names": list(certificate.names),
        "issuer": certificate.issuer,
        "not_before": certificate.not_before.isoformat(),
        "not_after": certificate.not_after.isoformat(),
        "problem": certificate.validity_problem() or None,
    }


def _display_path(file: Path) -> str:
    with suppress(ValueError):
        return str(file.relative_to(Path.cwd()))
    return str(file)

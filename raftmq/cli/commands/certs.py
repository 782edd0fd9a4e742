"""``raftmq certs``: a private authority for one cluster, and the certificates of its nodes and clients."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated

import typer

from raftmq.cli import output
from raftmq.cli.exits import CommandError, ExitCode
from raftmq.cli.runtime import DEFAULT_CONFIG, ConfigOption, JsonOption, edge
from raftmq.common.tls.authority import AUTHORITY_DAYS, CERTIFICATE_DAYS, Authority
from raftmq.common.tls.certificates import Certificate, parse
from raftmq.common.tls.pem import CertificateError, blocks, read
from raftmq.config.certificates import CertificateDirectory, make, write

app = typer.Typer(help="Certificates for TLS: make, renew and look at them.", no_args_is_help=True)

DaysOption = Annotated[int, typer.Option(min=1, max=36500, metavar="N", help="How long they are valid, in days.")]


@contextmanager
def signing() -> Iterator[None]:
    """Say where certificates are signed if there is no key for it here."""
    try:
        yield
    except CertificateError as error:
        hint = "'raftmq certs create' makes an authority; certificates are signed where its key is"
        raise CommandError(str(error), hint=hint, code=ExitCode.USAGE) from None


def _authority(folder: CertificateDirectory) -> Authority:
    with signing():
        return folder.authority()


@app.command()
@edge()
def create(days: DaysOption = CERTIFICATE_DAYS, config: ConfigOption = DEFAULT_CONFIG) -> None:
    """Make an authority for the cluster, a certificate for each node and for you, and the seed of access keys. What is
    there already stays.

    The nodes use them once 'tls:' stands in the configuration file.
    """
    folder = CertificateDirectory.of(config)
    with signing():
        written = make(folder, days)
    for file in written:
        output.notice(f"wrote {_shown(file)}")
    if not written:
        output.notice("all of them are there already; 'raftmq certs renew' makes new ones")
    if folder.config.tls is None:
        output.notice(
            f"Next: write this into {config}, and restart the nodes one after the other. They accept plain text, too, "
            "until all clients have certificates and rules. Then 'raftmq cluster status' says what closes the cluster"
            "\n\ntls:\n  allow_plain_text: true"
        )
    if len({node.host for node in folder.config.nodes}) > 1:
        output.notice(
            f"Each host gets {folder.tls.ca.name}, {folder.tls.seed_file.name} and the two files of its node. "
            f"{folder.key.name} stays here: whoever has it can make certificates for everybody"
        )


@app.command()
@edge()
def renew(days: DaysOption = CERTIFICATE_DAYS, config: ConfigOption = DEFAULT_CONFIG) -> None:
    """New certificates for all nodes and for the administrator, by the newest authority. Running nodes take new files
    into use within seconds, once they are copied to their hosts."""
    folder = CertificateDirectory.of(config)
    for file in folder.issue(_authority(folder), days=days, replace=True):
        output.notice(f"wrote {_shown(file)}")


@app.command()
@edge()
def client(
    name: Annotated[str, typer.Argument(metavar="NAME", help="Who the client is.", show_default=False)],
    out: Annotated[
        Path | None, typer.Option("--out", metavar="FILE", help="NAME.pem beside the others if not given.")
    ] = None,
    days: DaysOption = CERTIFICATE_DAYS,
    config: ConfigOption = DEFAULT_CONFIG,
) -> None:
    """One file with everything that a client needs: raftmq.connect(..., tls="NAME.pem")."""
    if not re.fullmatch(r"[\w][\w.@-]{0,62}", name):
        raise typer.BadParameter(
            f"'{name}' is no name for a file: letters, digits, '.', '_', '@', '-'", param_hint="NAME"
        )
    folder = CertificateDirectory.of(config)
    output.notice(f"wrote {_shown(folder.issue_client(_authority(folder), name, days, out))}")


@app.command()
@edge()
def authority(
    drop_old: Annotated[bool, typer.Option("--drop-old", help="Trust the newest authority alone.")] = False,
    config: ConfigOption = DEFAULT_CONFIG,
) -> None:
    """Replace the authority, while everything runs, in three steps. After each, copy the files to all hosts and wait
    until 'raftmq certs list' there shows them.

    \b
    raftmq certs authority               # a new one is trusted beside the old one
    raftmq certs renew                   # nodes and the administrator get certificates of the new one; then all clients
    raftmq certs authority --drop-old    # the old one is trusted no more
    """
    folder = CertificateDirectory.of(config)
    newest = _authority(folder)
    if drop_old:
        write(folder.tls.ca, newest.certificate)
        output.notice(f"wrote {_shown(folder.tls.ca)}: whoever has a certificate of another authority is refused now")
        return
    made = Authority.create(f"{folder.config.cluster} authority", AUTHORITY_DAYS)
    trusted = [pem for label, pem in blocks(read(folder.tls.ca)) if label == "CERTIFICATE"]
    write(folder.tls.ca, b"".join([made.certificate, *trusted]))
    write(folder.key, made.key, secret=True)
    output.notice(
        f"wrote {_shown(folder.tls.ca)} and {_shown(folder.key)}. Next: copy the first one to all hosts and clients"
    )


@app.command("list")
@edge()
def list_certificates(as_json: JsonOption = False, config: ConfigOption = DEFAULT_CONFIG) -> None:
    """The certificates beside the cluster's authority, and until when they are valid. Exit code 1 if one is not."""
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
    """Yield the first certificate of each file. The certificates after it are those of authorities."""
    for file in sorted(directory.glob("*.pem")):
        with suppress(CertificateError):
            yield file, parse(read(file), file)


def _document(file: Path, certificate: Certificate) -> dict[str, object]:
    return {
        "file": str(file), "for": certificate.subject, "names": list(certificate.names), "issuer": certificate.issuer,
        "not_before": certificate.not_before.isoformat(), "not_after": certificate.not_after.isoformat(),
        "problem": certificate.problem() or None,
    }  # fmt: skip


def _shown(file: Path) -> str:
    with suppress(ValueError):
        return str(file.relative_to(Path.cwd()))
    return str(file)

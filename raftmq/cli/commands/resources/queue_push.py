"""``raftmq queue push`` delivers a queue's messages to an HTTP endpoint as signed webhooks."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Annotated
from urllib.parse import urlsplit

import typer

from raftmq.cli import output
from raftmq.cli.amqp_formatting import queue_topic_name
from raftmq.cli.command_runner import GroupArgument, RetryNotifier, Target, TopicArgument, client_command
from raftmq.cli.duration_options import duration_option
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.cli.push.tls import TlsFileError, TlsFiles
from raftmq.errors import UnknownQueueGroup


@client_command
async def push(
    target: Target,
    name: TopicArgument,
    group: GroupArgument,
    url: Annotated[str, typer.Argument(metavar="URL", help="The endpoint's HTTP or HTTPS URL.", show_default=False)],
    secret_file: Annotated[
        Path,
        typer.Option(
            metavar="FILE",
            help="A file with one signing secret per line: 'whsec_' followed by 24 to 64 random bytes in base64. Each "
            "request has one signature per secret. Changes to the file apply without a restart.",
            show_default=False,
        ),
    ],
    concurrency: Annotated[int, typer.Option(min=1, max=1_000, help="Maximum number of requests in flight.")] = 8,
    timeout_ms: Annotated[
        int, duration_option("--timeout", "Time limit of a request, including DNS and TLS.", low=1, high=3_600_000)
    ] = 15_000,
    ca_file: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Verify the endpoint with these CA certificates instead of the system's."),
    ] = None,
    content_type: Annotated[
        str, typer.Option(metavar="TYPE", help="The content type of messages that have no valid content-type header.")
    ] = "application/octet-stream",
    creates: Annotated[
        bool,
        typer.Option(
            "--create/--no-create",
            help="Create the queue group if it is missing, instead of failing. It then sends all the topic's old "
            "messages.",
        ),
    ] = False,
    authorization_file: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="A file with the value of the Authorization header, such as 'Bearer TOKEN'. Changes to the file apply "
            "without a restart.",
        ),
    ] = None,
    client_cert_file: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Present this PEM file's certificate and unencrypted key to the endpoint. Changes to the file apply "
            "without a restart.",
        ),
    ] = None,
    proxy: Annotated[
        str | None,
        typer.Option(
            metavar="URL",
            help="Send requests through this HTTP proxy, or directly if the value is empty. By default, HTTP_PROXY, "
            "HTTPS_PROXY and NO_PROXY decide.",
        ),
    ] = None,
) -> None:
    """Deliver each message to a URL as a POST request, signed as Standard Webhooks specifies.

    A 2xx response acknowledges the message. After 410, the command releases the message and exits with status 4. After
    429, 502, 503 or 504, the whole worker slows down. After any other result, the message is retried according to the
    queue group's settings. Redirects are not followed.

    Delivery is at least once, and duplicates have the same webhook-id header. Ctrl-C and SIGTERM wait for the requests
    in flight.
    """
    # The other commands start faster without the HTTP client.
    from raftmq.cli.push.endpoint import Endpoint, origin_of, proxy_for
    from raftmq.cli.push.group_check import ensure_group_exists, missing_group_error
    from raftmq.cli.push.signing import AuthorizationFile, SigningSecrets, is_media_type
    from raftmq.cli.push.worker import Pusher, RateLimitedLog

    if not (content_type.isascii() and is_media_type(content_type.encode())):
        raise typer.BadParameter("must be a media type, such as application/json", param_hint="--content-type")
    try:
        origin = origin_of(url)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="URL") from None
    try:
        secrets = SigningSecrets(secret_file)
    except ValueError as error:
        hint = 'create a secret with: echo "whsec_$(openssl rand -base64 32)"'
        raise CommandError(f"--secret-file: {error}", hint=hint, code=ExitCode.USAGE) from None
    proxy = proxy_for(url) if proxy is None else proxy
    try:
        route = f"{origin} through the proxy {origin_of(proxy)}" if proxy else origin
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--proxy, HTTP_PROXY or HTTPS_PROXY") from None
    if authorization_file is not None and "@" in urlsplit(url).netloc:
        raise typer.BadParameter("cannot be combined with a user name in the URL", param_hint="--authorization-file")
    try:
        authorization = None if authorization_file is None else AuthorizationFile(authorization_file)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--authorization-file") from None
    endpoint = Endpoint(url, timeout_ms, _load_tls_files(ca_file, client_cert_file, origin), proxy)
    topic = queue_topic_name(name, group)
    logging.getLogger("raftmq").addHandler(RateLimitedLog())
    async with target.client(RetryNotifier(name, reads=True)) as client, endpoint:
        await ensure_group_exists(client, topic, group, creates=creates)
        output.print_notice(f"delivering the messages of {name}, group {group}, to {route}")
        pusher = Pusher(client, topic, group, endpoint, secrets, content_type, authorization)
        try:
            await pusher.run_until_endpoint_gone(concurrency)
        except UnknownQueueGroup:
            raise missing_group_error(topic, group) from None
    raise CommandError(
        f"{origin} responded with 410 Gone, which asks for no further deliveries",
        hint="the undelivered messages stay in the queue",
        code=ExitCode.REFUSED,
    )


def _load_tls_files(ca_file: Path | None, client_cert_file: Path | None, origin: str) -> TlsFiles:
    for option, file in (("--ca-file", ca_file), ("--client-cert-file", client_cert_file)):
        if file is not None and not origin.startswith("https:"):
            raise typer.BadParameter("needs an https:// URL", param_hint=option)
    try:
        return TlsFiles(ca_file, client_cert_file)
    except TlsFileError as error:
        raise typer.BadParameter(str(error), param_hint=error.option) from None

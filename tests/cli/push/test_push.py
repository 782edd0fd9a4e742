"""The parts of ``raftmq queue push`` that need no cluster. tests/integration/test_queue_push.py runs the command."""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from raftmq.cli.push.endpoint import Endpoint, PushResult, origin_of, proxy_for, retry_after_ms
from raftmq.cli.push.signing import SigningSecrets, build_webhook_headers, webhook_id
from raftmq.cli.push.tls import TlsFiles
from raftmq.cli.push.worker import LINES_PER_MINUTE, Pusher, RateLimitedLog
from raftmq.common.tls.certificate_authority import Authority, CertificateUsage
from tests.cli.conftest import Command
from tests.clock import LoopClock
from tests.support.cli.webhooks import NEW, OLD, receiving

pytestmark = pytest.mark.extended

TLS = TlsFiles()


def message(**changes: object) -> Any:
    fields = {"topic": "t", "group": "g", "partition": 0, "offset": 7, "append_time_ms": 5_000, "attempt": 1}
    return SimpleNamespace(**fields | {"key": None, "value": b"v", "headers": ()} | changes)


@pytest.mark.quick
def test_webhook_id_is_the_same_on_retry_and_differs_for_another_offset_key_or_value() -> None:
    assert webhook_id(message(attempt=2, append_time_ms=5_999)) == webhook_id(message())
    changes = {
        "topic": "u",
        "group": "h",
        "partition": 1,
        "offset": 8,
        "append_time_ms": 6_000,
        "key": b"",
        "value": b"",
    }
    assert len({webhook_id(message()), *(webhook_id(message(**{name: new})) for name, new in changes.items())}) == 8


@pytest.mark.quick
def test_webhook_id_is_stable_across_releases() -> None:
    assert webhook_id(message(key=b"k")) == "msg_c1908fd0e5313eb2a785d3290a67bee1"


@pytest.mark.parametrize("value", [b"a/b\r\nHost: other", b"a/b; c\n", b"", b"json", b"a/\xff", b"a/" + b"b" * 3_000])
def test_webhook_push_replaces_an_invalid_content_type_header_with_the_default(value: bytes) -> None:
    headers = build_webhook_headers(message(headers=[("content-type", value)]), [], 0, "text/plain")
    assert headers["content-type"] == "text/plain"


def test_webhook_push_omits_the_message_key_http_header_if_the_key_is_too_large() -> None:
    assert "raftmq-key" not in build_webhook_headers(message(key=b"\xff" * 1_000), [], 0, "text/plain")


@pytest.mark.parametrize("broken", [None, "", "whsec_c2hvcnQ=", OLD.removeprefix("whsec_"), f"{NEW}\n{OLD}?"])
def test_webhook_push_keeps_its_old_signing_secrets_while_the_secrets_file_is_invalid(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, broken: str | None
) -> None:
    file = tmp_path / "secrets"
    file.write_text(f"\n{OLD.rstrip('=')} \r\n", "utf-8-sig")
    secrets = SigningSecrets(file)
    file.unlink() if broken is None else file.write_text(broken)
    assert [secrets.current(), secrets.current()] == [[b"\1" * 32]] * 2
    assert len(caplog.records) == 1
    assert OLD[6:20] not in caplog.text
    with pytest.raises(ValueError):
        SigningSecrets(file)
    file.write_text(NEW)
    assert secrets.current() == [b"\2" * 32]


@pytest.mark.parametrize(
    ("header", "seconds"),
    [
        ("120", 120), ("9" * 5_000, 3_600), ("", 0), ("-5", 0), ("1.5", 0), ("soon", 0), ("²", 0),
        ("Thu, 01 Jan 1970 00:03:00 GMT", 120), ("Thu Jan  1 00:03:00 1970", 120), ("Thu, 01 Jan 1970 00:00:00 GMT", 0),
        ("Fri, 31 Dec 9999 23:59:59 GMT", 3_600), ("Fri, 31 Dec 99999999999999999999 23:59:59 GMT", 0),
    ],
    ids=lambda value: str(value)[:30],
)  # fmt: skip
def test_retry_after_header_is_parsed_as_seconds_or_date_and_capped(header: str, seconds: int) -> None:
    assert retry_after_ms(header, now_s=60) == seconds * 1000


def test_webhook_url_is_displayed_without_its_credentials_path_and_query() -> None:
    assert origin_of("https://user:password@127.0.0.1:8443/token?key=value") == "https://127.0.0.1:8443"


@pytest.mark.parametrize(
    "url",
    [
        "",
        "127.0.0.1",
        "ftp://127.0.0.1",
        "http://",
        "http://127.0.0.1:99999",
        "http://[::1",
        "http://a..b",
        "http://a/ü",
        "http://a:%E2%82%AC@b",
        "http://a\n",
    ],
)
def test_webhook_push_rejects_an_invalid_endpoint_url(url: str) -> None:
    with pytest.raises(ValueError):
        origin_of(url)


@asynccontextmanager
async def replying(data: bytes, *, closes: bool = False, is_endless: bool = False) -> AsyncIterator[str]:
    """Yield the URL of a server that answers a request with `data`, and then waits for the client to disconnect."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, asyncio.IncompleteReadError):
            await reader.readuntil(b"the body")
            writer.write(data)
            while is_endless:
                writer.write(bytes(65_536))
                await writer.drain()
                await asyncio.sleep(0)
            if not closes:
                await reader.read()
        writer.close()
        with suppress(OSError):
            await writer.wait_closed()

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tasks.create_task(serve(reader, writer))

    async with asyncio.TaskGroup() as tasks, await asyncio.start_server(accept, "127.0.0.1", 0) as server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/?token=private"


async def post(url: str, timeout_ms: int = 60_000) -> PushResult:
    async with Endpoint(url, timeout_ms, TLS) as endpoint:
        return await endpoint.post(b"the body", {})


@pytest.mark.parametrize("how", [{"is_endless": True}, {"closes": True}, {}], ids=["endless", "truncated", "stalled"])
async def test_webhook_push_accepts_a_200_response_even_if_its_body_is_malformed(how: dict[str, bool]) -> None:
    head = b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\nContent-Length: 1000000000000\r\n\r\nnot gzip"
    async with replying(head, **how) as url:
        assert (await post(url)).status == 200


@pytest.mark.parametrize("data", [b"", b"private\r\n\r\n", b"HTTP/1.1 2000 private", b"HTTP/1.1 100 Continue\r\n\r\n"])
async def test_webhook_push_fails_on_an_invalid_http_response_and_omits_its_content_from_the_error(data: bytes) -> None:
    async with replying(data, closes=True) as url:
        result = await post(url)
    assert (result.status, "private" in result.description) == (0, False)


@pytest.mark.parametrize(
    "rest",
    [
        b"private", b"Long: " + b"x" * 99_000 + b"\r\n\r\n", b"Many: x\r\n" * 999 + b"\r\n", b"no colon\r\n\r\n",
        b"Content-Length: 1\r\nContent-Length: 2\r\n\r\n", b"Transfer-Encoding: chunked\r\n\r\nno chunk\r\n",
        b"no colon\r\n\r\nHTTP/1.1 204 OK\r\n\r\n",
    ],
    ids=["truncated", "long", "many", "malformed", "ambiguous", "chunks", "second status"],
)  # fmt: skip
@pytest.mark.parametrize("status", [200, 500])
async def test_webhook_push_uses_the_http_status_code_even_if_the_response_headers_are_malformed(
    status: int, rest: bytes
) -> None:
    head = b"HTTP/1.1 103 Early Hints\r\nLink: </>\r\n\r\nHTTP/1.1 %d Text\r\n" % status
    async with replying(head + rest, closes=True) as url:
        assert (await post(url)).status == status


async def test_webhook_push_fails_if_the_proxy_answers_connect_with_200_and_then_drops_the_tunnel(
    closed_address: str,
) -> None:
    async def open_and_drop_the_tunnel(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 200 Connection established\r\n\r\n")
        await reader.read(1)
        writer.close()

    requests: list[bytes] = []
    async with await asyncio.start_server(open_and_drop_the_tunnel, "127.0.0.1", 0) as server:
        proxy = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with Endpoint(f"https://{closed_address}/", 60_000, TLS, proxy) as endpoint:
            assert (await endpoint.post(b"", {"authorization": "private"})).status == 0
    assert (requests[0].split()[:2], b"private" in requests[0]) == ([b"CONNECT", closed_address.encode()], False)


async def test_webhook_push_presents_a_renewed_tls_client_certificate_once_its_file_is_valid(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    trusted = Authority.create("trusted")
    old, new = (
        ca.issue("worker", ["127.0.0.1"], CertificateUsage.NODE) for ca in (Authority.create("retired"), trusted)
    )
    ca_file, own_file, receivers_file = (tmp_path / name for name in ("ca.pem", "worker.pem", "receiver.pem"))
    ca_file.write_bytes(trusted.certificate)
    own_file.write_bytes(old.certificate + old.key)
    receivers_file.write_bytes(new.certificate + new.key)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=ca_file)
    tls.load_cert_chain(receivers_file)
    tls.verify_mode = ssl.CERT_REQUIRED
    async with receiving(tls) as receiver, Endpoint(receiver.url, 60_000, TlsFiles(ca_file, own_file)) as endpoint:
        statuses = [(await endpoint.post(b"", {})).status]
        for pem in (new.certificate + new.key, old.certificate + new.key, old.certificate + new.key):
            own_file.write_bytes(pem)
            statuses.append((await endpoint.post(b"", {})).status)
    assert statuses == [0, 200, 200, 200]
    assert caplog.text.count("the previous certificate stays in use") == 1


def test_webhook_push_selects_its_proxy_from_environment_variables_by_url_scheme_and_host(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name, value in {"http_proxy": "plain:1", "https_proxy": "https://secure:2", "no_proxy": ".internal"}.items():
        monkeypatch.setenv(name, value)
    urls = "http://a.example/", "https://user:password@a.example/", "https://a.internal:8443/"
    assert list(map(proxy_for, urls)) == ["http://plain:1", "https://secure:2", ""]


def test_webhook_push_forwards_encoding_trace_and_routing_key_headers_without_header_injection() -> None:
    valid = {"content-encoding": "gzip", "traceparent": f"00-{'a' * 32}-{'b' * 16}-01", "tracestate": "a=b"}
    own = [*((name.title(), value.encode()) for name, value in valid.items()), ("raftmq-routing-key", b"a.b\n")]
    assert build_webhook_headers(message(headers=own), [], 0, "").items() >= {
        *valid.items(),
        ("raftmq-routing-key", "a.b%0A"),
    }
    invalid = [(name, value.encode() + b"\r\nHost: other") for name, value in valid.items()]
    assert not build_webhook_headers(message(headers=invalid), [], 0, "").keys() & valid.keys()


async def push(count: int, respond: Callable[[float, bytes], PushResult]) -> tuple[list[float], list[bytes]]:
    """Deliver messages eight at a time in virtual time, to a receiver that gets the seconds so far and the body.

    Return the times of the requests, and the bodies of the messages that lost an attempt.
    """

    async def post(body: bytes, _headers: object) -> PushResult:
        times.append(loop.time() - began)
        await asyncio.sleep(0.01)
        return respond(loop.time() - began, body)

    async def work() -> None:
        for one in left:
            await pusher._deliver(one)

    clock = LoopClock()
    loop = asyncio.get_running_loop()
    times = list[float]()
    messages = [message(value=b"%d" % number, delivery="", retry=AsyncMock()) for number in range(count)]
    pusher = Pusher(Mock(), "t", "g", Mock(post=post), Mock(current=list), "a/b")
    left = iter(messages)
    with clock.hurried():
        began = loop.time()
        await asyncio.gather(*(work() for _ in range(8)))
    return times, [one.value for one in messages if one.retry.called]


@pytest.mark.parametrize("per_s", [0.2, 2, 100])
@pytest.mark.parametrize(
    "rejection",
    [PushResult(429, "", 1_000), PushResult(429, ""), PushResult(503, "", 1_000), PushResult(503, "")],
    ids=str,
)
async def test_webhook_push_slows_to_a_rate_limited_endpoint_and_fails_no_message(
    per_s: float, rejection: PushResult
) -> None:
    def respond(seconds: float, _body: bytes) -> PushResult:
        taken[window := seconds // max(1, 1 / per_s)] += 1
        return PushResult(200, "") if taken[window] <= max(1, per_s) else rejection

    taken = Counter[float]()
    times, failed = await push(300, respond)
    assert (failed, len(times) < 1.5 * 300, times[-1] < 3 * 300 / per_s) == ([], True, True)


@pytest.mark.parametrize("status", [502, 503, 504])
async def test_webhook_push_backs_off_during_an_endpoint_outage_and_recovers_after_it(status: int) -> None:
    times, failed = await push(1_000, lambda seconds, _: PushResult(status if seconds < 300 else 200, ""))
    assert (failed, sum(seconds < 300 for seconds in times) < 40, times[-1] < 600) == ([], True, True)


async def test_webhook_push_gives_up_only_on_the_message_that_always_gets_http_504() -> None:
    assert (await push(50, lambda _, body: PushResult(504 if body == b"7" else 200, "")))[1] == [b"7"]


async def test_webhook_push_error_says_whether_the_request_timed_out_or_the_connection_was_refused(
    closed_address: str,
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as never_accepts:
        silent = await post(f"http://127.0.0.1:{never_accepts.getsockname()[1]}", timeout_ms=200)
    refused = await post(f"http://{closed_address}/?token=private")
    assert (silent.status, "200ms" in silent.description) == (0, True)
    assert (refused.status, "refused" in refused.description, "private" in refused.description) == (0, True, False)


def test_webhook_push_logs_a_limited_number_of_warnings_per_minute(capsys: pytest.CaptureFixture[str]) -> None:
    times = iter([0.0] * 500 + [59.0, 60.0])
    log = RateLimitedLog(lambda: next(times))
    for number in range(502):
        log.emit(logging.makeLogRecord({"msg": f"[/] {number}"}))
    log.close()
    lines = capsys.readouterr().err.splitlines()
    assert (len(lines), lines[0], lines[-1]) == (LINES_PER_MINUTE + 2, "[/] 0", "[/] 501")


@pytest.mark.parametrize(
    ("scheme", "option", "named"),
    [
        ("ftp", "--concurrency=1", "URL"),
        ("http", "--secret-file=missing", "--secret-file"),
        ("http", "--content-type=json", "--content-type"),
        ("http", "--ca-file=secrets", "--ca-file"),
        ("https", "--ca-file=secrets", "--ca-file"),
        ("https", "--client-cert-file=secrets", "--client-cert-file"),
        ("http", "--authorization-file=missing", "--authorization-file"),
        ("http", "--proxy=socks5://user:private@127.0.0.1", "--proxy"),
    ],
)
async def test_invalid_webhook_push_options_are_rejected_before_connecting(
    raftmq_command: Command, tmp_path: Path, closed_address: str, scheme: str, option: str, named: str
) -> None:
    (tmp_path / "secrets").write_text(OLD)
    url = f"{scheme}://{closed_address}/?token=private"
    ended = await raftmq_command(
        "queue", "push", "t", "g", url, "--secret-file=secrets", option, RAFTMQ_BOOTSTRAP=closed_address
    )
    assert (ended.code, named in ended.err, "private" in ended.err) == (2, True, False)

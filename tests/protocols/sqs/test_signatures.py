"""SigV4 verification against botocore's signer. What it signs is accepted, and any later change is rejected."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Any
from urllib.parse import urlsplit

import pytest
from botocore.auth import SigV4Auth, SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from botocore.utils import percent_encode_sequence
from hypothesis import given
from hypothesis import strategies as st

from raftmq.protocols.sqs import signatures
from raftmq.protocols.sqs.errors import SqsError
from raftmq.protocols.sqs.signatures import SKEW_S, RequestHead, SigningKeys, parse_signature, string_to_sign

pytestmark = pytest.mark.extended

KEY = "RMQKAAAAAAAAAAAAAAAA"
SECRET = "secret"
HOST = "127.0.0.1:9901"
TARGET = {"X-Amz-Target": "AmazonSQS.SendMessage"}


def signed(
    body: bytes = b"{}", headers: dict[str, str] = TARGET, target: str = "/", expires_s: int = 0, service: str = "sqs"
) -> RequestHead:
    """Sign a request with botocore. A nonzero `expires_s` makes it a presigned URL."""
    request = AWSRequest("GET" if expires_s else "POST", f"http://{HOST}{target}", headers, body or None)
    scope = Credentials(KEY, SECRET), service, "eu-west-1"
    (SigV4QueryAuth(*scope, expires_s) if expires_s else SigV4Auth(*scope)).add_auth(request)
    address = urlsplit(request.url)
    sent = {name.lower(): [value] for name, value in request.headers.items()}
    return RequestHead(request.method, address.path.encode(), address.query.encode(), {"host": [HOST], **sent})


def verdict(head: RequestHead, body: bytes = b"{}", secret: str = SECRET, after_s: int = 0) -> str:
    try:
        claim = parse_signature(head, time.time() + after_s)
    except SqsError as error:
        return error.name
    if claim is None:
        return "unsigned"
    return (
        claim.key_id if SigningKeys().is_signature_valid(secret, claim, string_to_sign(head, claim, body)) else "wrong"
    )


def with_header(head: RequestHead, name: str, *values: str) -> RequestHead:
    return replace(head, headers={**head.headers, name: values})


TEXT = st.text(st.characters(codec="utf-8"), max_size=8)
HEADERS = st.dictionaries(st.from_regex(r"X-[a-z]{1,3}", fullmatch=True), st.text("ab \t,;ü", max_size=8), max_size=3)
PATHS = st.from_regex(r"/|(/([a-z0-9_~-]|%20|%C3%BC|:){1,3}(\.fifo)?){1,2}/?", fullmatch=True)


@given(st.binary(max_size=20), HEADERS, PATHS, st.dictionaries(TEXT.filter(bool), TEXT, max_size=3), st.booleans())
def test_botocore_signature_verifies_only_with_its_secret_and_body(
    body: bytes, headers: dict[str, str], path: str, parameters: dict[str, str], is_presigned: bool
) -> None:
    body = b"" if is_presigned else body
    query = percent_encode_sequence(parameters)
    head = signed(body, headers, f"{path}?{query}", 60 * is_presigned)
    assert verdict(head, body) == KEY
    assert verdict(head, body + b" ") == verdict(head, body, "another") == "wrong"


@pytest.mark.parametrize("expires_s", [0, 60])
def test_signature_covers_method_path_query_and_signed_headers(expires_s: int) -> None:
    head = signed(b"", target="/0/queue?Action=A%2BB", expires_s=expires_s)
    changed = [
        replace(head, method="PUT"), replace(head, path=b"/0/other"), replace(head, query=head.query + b"&Version=1"),
        replace(head, query=head.query.replace(b"%2B", b"+")), with_header(head, "host", "elsewhere"),
        with_header(head, "x-amz-target", "AmazonSQS.PurgeQueue"),
        with_header(head, "x-amz-target", *TARGET.values(), "AmazonSQS.PurgeQueue"),
    ]  # fmt: skip
    assert verdict(head, b"") == KEY
    assert {verdict(one, b"") for one in changed} == {"wrong"}


def test_sigv4_signature_must_cover_the_host_operation_and_body() -> None:
    head = signed()
    without_host = with_header(head, "authorization", head.header("authorization").replace("host;", ""))
    added_target = with_header(signed(headers={}), "x-amz-target", "AmazonSQS.PurgeQueue")
    without_body = signed(headers={"X-Amz-Content-SHA256": "UNSIGNED-PAYLOAD"})
    twice = with_header(head, "authorization", head.header("authorization").replace("host;", "host;host;"))
    assert {verdict(one) for one in (without_host, added_target, without_body, twice)} == {"IncompleteSignature"}
    assert verdict(signed(headers={"X-Amz-Content-SHA256": "0" * 64})) == "wrong"
    assert verdict(signed(service="s3")) == "SignatureDoesNotMatch"


def test_signature_expires_by_clock_skew_or_presigned_url_lifetime() -> None:
    late = "RequestExpired"
    margin = 100
    moments = (-SKEW_S - margin, -SKEW_S + margin, SKEW_S - margin, SKEW_S + margin)
    for head in (signed(), signed(headers={"Date": "botocore fills it in"})):
        assert [verdict(head, after_s=after_s) for after_s in moments] == [late, KEY, KEY, late]
    address = signed(b"", expires_s=3_600)
    assert [verdict(address, b"", after_s=3_600 + after_s) for after_s in (-margin, margin)] == [KEY, late]
    assert verdict(signed(b"", expires_s=8 * 86_400), b"") == "IncompleteSignature"


@given(st.data(), st.sampled_from(["authorization", "x-amz-date", "date"]), st.text(max_size=3), st.binary(max_size=9))
def test_corrupted_sigv4_signature_is_rejected_without_a_crash(data: Any, name: str, put: str, query: bytes) -> None:
    head = signed(headers={"Date": "now"} if name == "date" else TARGET)
    value = head.header(name)
    at = data.draw(st.integers(0, len(value)))
    damaged = replace(with_header(head, name, value[:at] + put + value[at + 2 :]), query=query + b"x")
    assert verdict(damaged) in ("wrong", "IncompleteSignature", "RequestExpired", "SignatureDoesNotMatch")


def test_signing_key_cache_is_bounded_and_keeps_only_verified_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signatures, "KEYS_KEPT", 1)
    keys = SigningKeys()
    for service in ("sqs", "sns", "sns"):
        claim = parse_signature(head := signed(service=service), time.time())
        assert claim is not None
        text = string_to_sign(head, claim, b"{}")
        assert (keys.is_signature_valid(SECRET, claim, text), keys.is_signature_valid("another", claim, text)) == (
            True,
            False,
        )
        assert list(keys.kept) == [(SECRET, claim.scope)]

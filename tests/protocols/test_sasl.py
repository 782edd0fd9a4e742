"""Parsing the client's message of SASL OAUTHBEARER."""

from contextlib import suppress
from random import Random

import pytest

from raftmq.errors import Unauthenticated
from raftmq.protocols.sasl import parse_oauthbearer

MESSAGE = b"n,a=robot,\x01host=broker\x01auth=Bearer a.b-c_d\x01\x01"


def test_oauthbearer_message_yields_token_and_authzid():
    assert parse_oauthbearer(MESSAGE) == ("a.b-c_d", "robot")
    assert parse_oauthbearer(b"n,,\x01auth=bearer t\x01\x01") == ("t", "")


@pytest.mark.parametrize(("sent", "user"), [("CN=3Da=2CO=3Db", "CN=a,O=b"), ("=3D2C", "=2C"), ("Zoë", "Zoë")])
def test_oauthbearer_authzid_is_unescaped(sent, user):
    assert parse_oauthbearer(f"n,a={sent},\x01auth=Bearer t\x01\x01".encode()) == ("t", user)


@pytest.mark.parametrize(
    "message",
    [
        b"",
        b"n,a=a=b,\x01auth=Bearer t\x01\x01",
        b"\x01",
        b"p=x,,\x01auth=Bearer t\x01\x01",
        b"n,,\x01auth=Basic t\x01\x01",
    ],
)
def test_malformed_oauthbearer_message_is_rejected(message):
    with pytest.raises(Unauthenticated):
        parse_oauthbearer(message)


def test_fuzzed_oauthbearer_message_gives_an_ascii_token_or_is_rejected():
    rng = Random(1)
    for _ in range(2_000):
        damaged = bytearray(MESSAGE)
        damaged[rng.randrange(len(damaged))] = rng.randrange(256)
        with suppress(Unauthenticated):
            assert parse_oauthbearer(bytes(damaged))[0].isascii()

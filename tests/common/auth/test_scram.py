from __future__ import annotations

import base64
from contextlib import suppress

import pytest

from raftmq.common.auth import scram
from raftmq.common.auth.scram import (
    ITERATIONS,
    MECHANISMS,
    ClientExchange,
    ScramError,
    ServerExchange,
    Verifier,
    decoy_verifier,
    make_verifier,
    make_verifiers,
    matches,
)

SALT = base64.b64decode("W22ZaJ0SNY7soEsUEjb6gQ==")
CLIENT_NONCE = "rOprNGfwEbeRWgbNEkqO"
SERVER_NONCE = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0"


def test_scram_exchange_matches_the_rfc_7677_example() -> None:
    client = ClientExchange("SCRAM-SHA-256", "user", "pencil", CLIENT_NONCE)
    assert client.first_message() == b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO"
    server = ServerExchange("SCRAM-SHA-256", client.first_message())
    assert server.user == "user"
    challenge = server.challenge(make_verifier("SCRAM-SHA-256", "pencil", SALT, 4096), SERVER_NONCE)
    nonce = (CLIENT_NONCE + SERVER_NONCE).encode()
    assert challenge == b"r=" + nonce + b",s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096"
    proof = client.proof(challenge)
    assert proof == b"c=biws,r=" + nonce + b",p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="
    signature = server.finish(proof)
    assert signature == b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="
    client.finish(signature)


def sign_in(mechanism: str, name: str, password: str, verifier: Verifier) -> bool:
    client = ClientExchange(mechanism, name, password)
    server = ServerExchange(mechanism, client.first_message())
    assert server.user == name
    signature = server.finish(client.proof(server.challenge(verifier)))
    if signature is not None:
        client.finish(signature)
    return signature is not None


@pytest.mark.parametrize("mechanism", MECHANISMS)
@pytest.mark.parametrize("name, password", [("a=b,c", "ªⅨ ü"), ("billing", "p" * 1000)])
def test_scram_accepts_only_the_right_password(mechanism: str, name: str, password: str) -> None:
    verifier = make_verifier(mechanism, password, iterations=4096)
    assert sign_in(mechanism, name, password, verifier)
    assert not sign_in(mechanism, name, password + " ", verifier)
    assert matches(verifier, password)
    assert not matches(verifier, password + " ")


def test_scram_verifiers_have_distinct_salts_and_hide_secrets_in_repr() -> None:
    made = make_verifiers("secret")
    assert [verifier.mechanism for verifier in made] == list(MECHANISMS)
    assert made[0].salt != made[1].salt
    assert repr(made[0]) == f"Verifier(mechanism='SCRAM-SHA-256', iterations={ITERATIONS})"


def test_fake_scram_credentials_for_an_unknown_user_have_a_stable_salt_and_look_like_real_ones() -> None:
    first, second = (decoy_verifier("SCRAM-SHA-512", "nobody", b"of the cluster") for _ in range(2))
    known = make_verifier("SCRAM-SHA-512", "secret")
    assert first.salt == second.salt != decoy_verifier("SCRAM-SHA-512", "nobody2", b"of the cluster").salt
    assert decoy_verifier("SCRAM-SHA-512", "nobody", b"of another").salt != first.salt
    assert (len(first.salt), first.iterations) == (len(known.salt), known.iterations)
    assert not sign_in("SCRAM-SHA-512", "nobody", "", first)


def test_scram_client_rejects_a_wrong_server_signature() -> None:
    client = ClientExchange("SCRAM-SHA-256", "billing", "right")
    impostor = ServerExchange("SCRAM-SHA-256", client.first_message())
    client.proof(impostor.challenge(make_verifier("SCRAM-SHA-256", "guessed")))
    with pytest.raises(ScramError, match="the server's signature is invalid"):
        client.finish(b"v=" + base64.b64encode(bytes(32)))


@pytest.mark.parametrize(
    "first",
    [b"", b"p=tls-unique,,n=u,r=n", b"n,a=other,n=user,r=n", b"n,,r=n,n=u", b"n,,m=x,n=u,r=n", b"n,,n=a=b,r=n",
     b"n,,n=\xff,r=n", b"n,,n=,r=n", b"n,,n=" + b"u" * 5000 + b",r=n"],
)  # fmt: skip
def test_malformed_scram_client_first_message_is_rejected(first: bytes) -> None:
    with pytest.raises(ScramError):
        ServerExchange("SCRAM-SHA-256", first)


def test_scram_accepts_the_doubled_nonce_of_librdkafka_before_2_6_1() -> None:
    verifier = make_verifier("SCRAM-SHA-256", "right", iterations=4096)
    server = ServerExchange("SCRAM-SHA-256", b"n,,n=billing,r=half")
    challenge = server.challenge(verifier)
    last = b"c=biws,r=half" + challenge.partition(b",")[0].removeprefix(b"r=")
    client_key, _ = scram._derive_client_server_keys(
        "SCRAM-SHA-256", scram._salted_password("SCRAM-SHA-256", "right", verifier.salt, 4096)
    )
    auth_message = b",".join((b"n=billing,r=half", challenge, last))
    signature = scram._mac("SCRAM-SHA-256", verifier.stored_key, auth_message)
    proof = last + b",p=" + base64.b64encode(scram._xor(client_key, signature))
    assert server.finish(proof) is not None
    with pytest.raises(ScramError):  # without the node's part it could be that of any login
        server.finish(proof.replace(last, b"c=biws,r=half"))


def test_scram_rejects_messages_with_a_wrong_nonce_or_parameters() -> None:
    client = ClientExchange("SCRAM-SHA-256", "billing", "right")
    server = ServerExchange("SCRAM-SHA-256", client.first_message())
    challenge = server.challenge(make_verifier("SCRAM-SHA-256", "right", iterations=4096))
    for changed in (b"r=other" + challenge[2:], challenge.replace(b"i=4096", b"i=1"), challenge[:10], b"", b"e=no"):
        with pytest.raises(ScramError):
            client.proof(changed)
    proof = client.proof(challenge)
    for changed in (proof.replace(b"c=biws", b"c=eSws"), proof.replace(b"r=", b"r=x"), b"", b"c=biws"):
        with pytest.raises(ScramError):
            server.finish(changed)


def test_scram_proof_with_any_flipped_bit_is_rejected() -> None:
    """It causes neither a login nor another kind of error."""
    verifier = make_verifier("SCRAM-SHA-256", "right", iterations=4096)
    client = ClientExchange("SCRAM-SHA-256", "billing", "right")
    server = ServerExchange("SCRAM-SHA-256", client.first_message())
    proof = client.proof(server.challenge(verifier))
    for at in range(len(proof) - 2):  # the last characters have two bits that say nothing
        for bit in range(8):
            damaged = proof[:at] + bytes([proof[at] ^ 1 << bit]) + proof[at + 1 :]
            with suppress(ScramError):
                assert server.finish(damaged) is None
    assert server.finish(proof) is not None

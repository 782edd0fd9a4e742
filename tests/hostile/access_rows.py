"""Bad requests to the service Access."""

from __future__ import annotations

from collections.abc import Iterator

from raftmq.common.auth.scram import make_verifiers
from raftmq.v1 import access_pb2
from tests.hostile.node import bodies
from tests.hostile.rows import Row, row

ACCESS = "/raftmq.v1.Access"


def access_rows() -> Iterator[Row]:
    yield from _logins()
    verifiers = [
        access_pb2.ScramVerifier(
            mechanism=one.mechanism, salt=one.salt, iterations=one.iterations,
            stored_key=one.stored_key, server_key=one.server_key,
        )
        for one in make_verifiers("password")
    ]  # fmt: skip

    def change(what: str, field: str, reason: str = "INVALID_ARGUMENT", **values: object) -> Row:
        request = access_pb2.SetUserRequest(name="u", verifiers=verifiers)
        request.MergeFrom(access_pb2.SetUserRequest(**values))  # type: ignore[arg-type]
        return row(f"{ACCESS}/SetUser", what, request, reason, field)

    yield row(f"{ACCESS}/SetUser", "nobody", access_pb2.SetUserRequest(), "INVALID_ARGUMENT", "name")
    for what, name in {"a newline": "a\nb", "a colon": "a:b", "a mebibyte": "x" * 2**20, "everybody": "*"}.items():
        yield change(what, "name", name=name)
    yield change("verifiers twice", "verifiers", verifiers=verifiers)
    yield row(f"{ACCESS}/SetUser", "no verifiers", access_pb2.SetUserRequest(name="u"), "INVALID_ARGUMENT", "verifiers")
    yield change("a password for nobody", "name", "NOT_FOUND", replace=True)
    alter = access_pb2.AlterScramCredentialsRequest
    method = f"{ACCESS}/AlterScramCredentials"
    yield row(method, "no name", alter(verifiers=verifiers), "INVALID_ARGUMENT", "name")
    yield row(method, "no change", alter(name="u"), "INVALID_ARGUMENT", "verifiers")
    yield row(method, "verifiers twice", alter(name="u", verifiers=verifiers * 2), "INVALID_ARGUMENT", "verifiers")
    unknown = alter(name="nobody", deleted_mechanisms=["SCRAM-SHA-256"])
    yield row(method, "an unknown user", unknown, "NOT_FOUND", "deleted_mechanisms")
    yield row(f"{ACCESS}/Logout", "no token", access_pb2.LogoutRequest(), "INVALID_ARGUMENT", "token")
    yield row(f"{ACCESS}/DeleteUser", "no name", access_pb2.DeleteUserRequest(), "INVALID_ARGUMENT", "name")
    yield row(f"{ACCESS}/DeleteUser", "nobody", access_pb2.DeleteUserRequest(name="nobody"), "NOT_FOUND", "name")
    yield from _keys()


def _keys() -> Iterator[Row]:
    create = access_pb2.CreateAccessKeyRequest
    delete = access_pb2.DeleteAccessKeyRequest
    for what, name in {"nobody": "", "everybody": "*", "a mebibyte": "x" * 2**20}.items():
        yield row(f"{ACCESS}/CreateAccessKey", what, create(user=name), "INVALID_ARGUMENT", "user")
    yield row(f"{ACCESS}/CreateAccessKey", "an unsecured cluster", create(user="u"), "PRECONDITION_FAILED", "")
    key = {"key_id": "RMQK" + "A" * 16, "user": "u", "seed_fingerprint": "0" * 16}
    yield row(f"{ACCESS}/CreateAccessKey", "a user and a copy", create(user="u", copy=key), "INVALID_ARGUMENT", "user")
    wrong = {"key_id": "x" * 2**20, "user": "*", "seed_fingerprint": "", "created_at": {"seconds": 2**62}}
    for field, value in wrong.items():
        request = create(copy=key | {field: value})
        yield row(f"{ACCESS}/CreateAccessKey", f"a wrong {field}", request, "INVALID_ARGUMENT", f"copy.{field}")
    yield row(f"{ACCESS}/DeleteAccessKey", "no id", delete(), "INVALID_ARGUMENT", "key_id")
    yield row(f"{ACCESS}/DeleteAccessKey", "a mebibyte", delete(key_id="x" * 2**20), "NOT_FOUND", "key_id")


def _logins() -> Iterator[Row]:
    def login(what: str, field: str, *messages: access_pb2.LoginRequest, reason: str = "INVALID_ARGUMENT") -> Row:
        return Row(what, f"{ACCESS}/Login", bodies(messages), reason, field)

    first = access_pb2.LoginRequest(mechanism="SCRAM-SHA-256", data=b"n,,n=user,r=nonce")
    yield login("no message", "")
    yield login("no mechanism", "mechanism", access_pb2.LoginRequest())
    yield login("an old mechanism", "mechanism", access_pb2.LoginRequest(mechanism="SCRAM-SHA-1"))
    yield login("nothing of SCRAM", "data", access_pb2.LoginRequest(mechanism="SCRAM-SHA-256", data=b"\xff" * 2**20))
    yield login("half a login", "", first)
    yield login("no proof", "data", first, access_pb2.LoginRequest(data=b"c=biws"))
    certificate = access_pb2.LoginRequest(mechanism="CERTIFICATE")
    yield login("a certificate without TLS", "", certificate, reason="UNAUTHENTICATED")

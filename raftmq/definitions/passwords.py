"""The password that a definitions file gives a user, in plain text or as RabbitMQ's hash."""

from __future__ import annotations

from dataclasses import asdict, field

from raftmq.common.auth import rabbitmq_passwords, scram
from raftmq.common.auth.scram import Verifier
from raftmq.common.frozen_dataclass import frozen
from raftmq.v1 import access_pb2


@frozen
class Password:
    """A password, or its hash. Each method takes some milliseconds by design, so call it in a thread."""

    text: str = field(default="", repr=False)
    algorithm: str = ""
    """RabbitMQ's hash function, if only `salted_hash` is known."""
    salted_hash: bytes = field(default=b"", repr=False)

    def make_verifiers(self) -> tuple[Verifier, ...]:
        if self.algorithm:
            return rabbitmq_passwords.make_verifiers(self.algorithm, self.salted_hash)
        return scram.make_verifiers(self.text)

    def set_user_request(self, name: str) -> access_pb2.SetUserRequest:
        verifiers = [access_pb2.ScramVerifier(**asdict(verifier)) for verifier in self.make_verifiers()]
        return access_pb2.SetUserRequest(name=name, verifiers=verifiers)

    def is_that_of(self, user: access_pb2.User) -> bool:
        """Return whether the user has this password and no other. A hash equals only the same hash."""
        return bool(user.verifiers) and all(
            self._matches(Verifier(one.mechanism, one.salt, one.iterations, one.stored_key, one.server_key))
            for one in user.verifiers
        )

    def _matches(self, verifier: Verifier) -> bool:
        if verifier.mechanism not in rabbitmq_passwords.MECHANISMS:
            return not self.algorithm and scram.matches(verifier, self.text)
        if self.algorithm:
            return rabbitmq_passwords.is_derived_from(verifier, self.salted_hash)
        return rabbitmq_passwords.matches(verifier, self.text)

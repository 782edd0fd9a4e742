"""Kafka admin requests that describe and alter the SCRAM credentials of users.

As in Kafka, a user has a separate credential for each mechanism, and changing one leaves the other as it is.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from raftmq.common import rpc_methods
from raftmq.common.auth.scram import verifier_of_salted_password
from raftmq.errors import InvalidArgument, NotFound, RaftmqError
from raftmq.node.client_context import CATCH_UP_MS, NodeAccess
from raftmq.node.scheduling.scheduler import iterate_with_pauses
from raftmq.protocols.kafka.session import KafkaSession, Response
from raftmq.protocols.kafka.wire.errors import ErrorCode, admin_error_fields
from raftmq.v1 import access_pb2

if TYPE_CHECKING:
    from raftmq.protocols.kafka.wire import request_types

_MECHANISMS = {1: "SCRAM-SHA-256", 2: "SCRAM-SHA-512"}
_NUMBERS = {name: number for number, name in _MECHANISMS.items()}
_NO_CREDENTIALS = {"error_code": ErrorCode.RESOURCE_NOT_FOUND, "error_message": "the user has no SCRAM credentials"}


class ScramHandlers:
    """Handles DescribeUserScramCredentials and AlterUserScramCredentials."""

    def __init__(self, node: NodeAccess) -> None:
        self._node = node

    async def describe_user_scram_credentials(
        self, request: request_types.DescribeUserScramCredentials, _version: int, session: KafkaSession
    ) -> Response:
        await self._node.cluster.catch_up(CATCH_UP_MS)
        try:
            listed = await session.call(rpc_methods.LIST_USERS, access_pb2.ListUsersRequest())
        except RaftmqError as error:
            return admin_error_fields(error)
        credentials_by_user = {
            user.name: {
                "credential_infos": [
                    {"mechanism": _NUMBERS[credential.mechanism], "iterations": credential.iterations}
                    for credential in user.scram_credentials
                ]
            }
            for user in listed.users
            if user.scram_credentials
        }
        names = dict.fromkeys(user.name for user in request.users) if request.users else credentials_by_user
        return {"results": [{"user": name, **credentials_by_user.get(name, _NO_CREDENTIALS)} for name in names]}

    async def alter_user_scram_credentials(
        self, request: request_types.AlterUserScramCredentials, _version: int, session: KafkaSession
    ) -> Response:
        """Apply all changes to one user atomically, and report the outcome for each user."""
        changes: dict[str, tuple[list[int], list[request_types.AlterUserScramCredentialsUpsertion]]] = {}
        for deletion in request.deletions or ():
            changes.setdefault(deletion.name, ([], []))[0].append(deletion.mechanism)
        for upsertion in request.upsertions or ():
            changes.setdefault(upsertion.name, ([], []))[1].append(upsertion)
        results = [
            {"user": name, **await _alter_user_credentials(name, deleted, upserted, session)}
            async for name, (deleted, upserted) in iterate_with_pauses(changes.items())
        ]
        return {"results": results}


async def _alter_user_credentials(
    name: str,
    deleted: Sequence[int],
    upserted: Sequence[request_types.AlterUserScramCredentialsUpsertion],
    session: KafkaSession,
) -> Response:
    mechanisms = [*deleted, *(upsertion.mechanism for upsertion in upserted)]
    if not _MECHANISMS.keys() >= set(mechanisms):
        message = "the mechanism must be SCRAM-SHA-256 or SCRAM-SHA-512"
        return {"error_code": ErrorCode.UNSUPPORTED_SASL_MECHANISM, "error_message": message}
    if len(set(mechanisms)) < len(mechanisms):
        message = "a request must change each credential of a user only once"
        return {"error_code": ErrorCode.DUPLICATE_RESOURCE, "error_message": message}
    change = access_pb2.AlterScramCredentialsRequest(
        name=name,
        verifiers=[_verifier_from_upsertion(upsertion) for upsertion in upserted],
        deleted_mechanisms=[_MECHANISMS[number] for number in deleted],
    )
    try:
        await session.call(rpc_methods.ALTER_SCRAM_CREDENTIALS, change)
    except NotFound as error:
        return admin_error_fields(error, ErrorCode.RESOURCE_NOT_FOUND)
    except InvalidArgument as error:
        return admin_error_fields(error, ErrorCode.UNACCEPTABLE_CREDENTIAL)
    except RaftmqError as error:
        return admin_error_fields(error)
    return {}


def _verifier_from_upsertion(upsertion: request_types.AlterUserScramCredentialsUpsertion) -> access_pb2.ScramVerifier:
    made = verifier_of_salted_password(
        _MECHANISMS[upsertion.mechanism], upsertion.salted_password or b"", upsertion.salt, upsertion.iterations
    )
    return access_pb2.ScramVerifier(
        mechanism=made.mechanism,
        salt=made.salt,
        iterations=max(made.iterations, 0),
        stored_key=made.stored_key,
        server_key=made.server_key,
    )

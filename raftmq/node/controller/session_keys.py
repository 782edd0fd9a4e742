"""Creates and distributes the key that signs login sessions.

Backups copy the metadata, so that has only the key's fingerprint. The key is on each node's disk, outside all replicas,
and a node that lacks it asks the controller leader. If no reachable node has it, as after a restore, the leader makes a
new one, and clients log in again. Before cluster version 17, the cluster secret in the metadata signs sessions.
"""

from __future__ import annotations

import asyncio
import hmac
from collections.abc import Callable
from functools import partial

from google.protobuf.empty_pb2 import Empty
from google.protobuf.wrappers_pb2 import BytesValue

from raftmq.common.gathering import gather_results
from raftmq.core.metadata.feature_gates import SESSION_KEYS
from raftmq.core.metadata.users import SECRET_BYTES, replace_session_key
from raftmq.errors import NotReady, RaftmqError
from raftmq.node.controller.metadata_access import MetadataAccess
from raftmq.node.io_interfaces import Forward, PutNodeValue, Store
from raftmq.node.peer_rpc_registry import PeerMethod, PeerMethods

ENSURE_SESSION_KEY = PeerMethod("raftmq.controller/EnsureSessionKey", Empty, BytesValue)
READ_SESSION_KEY = PeerMethod("raftmq.controller/ReadSessionKey", Empty, BytesValue)
"""Returns the key on the called node's disk, which may be empty or outdated."""
STORED_KEY = "session-key"
ENSURE_MS = 10_000
READ_MS = 2_000
RETRY_S = 1.0


def fingerprint(key: bytes) -> bytes:
    return hmac.digest(key, b"fingerprint", "sha256")[:16]


class SessionKeys:
    """A node's copy of the session key."""

    def __init__(
        self,
        controller: MetadataAccess,
        store: Store,
        write: Callable[[PutNodeValue, Callable[[], None]], None],
        forward: Forward,
        entropy: Callable[[int], bytes],
    ) -> None:
        self._controller = controller
        self._write = write
        self._forward = forward
        self._entropy = entropy
        self._key = store.node_value(STORED_KEY) or b""
        self._fingerprint = fingerprint(self._key)
        self._leader_lock = asyncio.Lock()
        self.peer_methods = PeerMethods.merge(
            ENSURE_SESSION_KEY.handled_by(self._handle_ensure), READ_SESSION_KEY.handled_by(self._handle_read)
        )

    def current(self) -> bytes:
        """Return the key that signs sessions now, or b"" if this node lacks it."""
        image = self._controller.image
        if not self._key and image.cluster_version < SESSION_KEYS:
            return image.users.secret
        # A node that has just started may have the key before it has replayed the fingerprint.
        return self._key if image.users.session_key_fingerprint in (b"", self._fingerprint) else b""

    async def ensure(self) -> None:
        """Obtain the key if this node lacks it. Raises NotReady, and the errors of an unavailable controller."""
        if not self._is_missing():
            return
        key = (await self._controller.call_with_retries(ENSURE_SESSION_KEY, Empty(), ENSURE_MS)).value
        await self._controller.catch_up(READ_MS)
        if fingerprint(key) != self._controller.image.users.session_key_fingerprint:
            raise NotReady("this node has not yet received the cluster's key for signing sessions")
        self._keep(key)

    async def run(self) -> None:
        """Obtain the key ahead of logins, which must also work while the cluster has no controller."""
        while True:
            if not (self._controller.image.users.secret and self._is_missing()):  # nobody logs in without a secret
                await self._controller.change()
                continue
            try:
                await self.ensure()
            except RaftmqError:
                await asyncio.sleep(RETRY_S)

    def _is_missing(self) -> bool:
        return self._controller.image.cluster_version >= SESSION_KEYS and not self.current()

    def _keep(self, key: bytes) -> None:
        if key != self._key:
            self._key = key
            self._fingerprint = fingerprint(key)
            self._write(PutNodeValue(STORED_KEY, key), lambda: None)

    async def _handle_read(self, _request: Empty, _timeout_ms: int) -> BytesValue:
        return BytesValue(value=self._key)

    async def _handle_ensure(self, _request: Empty, timeout_ms: int) -> BytesValue:
        async with self._leader_lock:
            wanted = self._controller.image.users.session_key_fingerprint
            if wanted != self._fingerprint:
                self._keep(await self._find_on_other_nodes(wanted) or await self._replace(wanted, timeout_ms))
        return BytesValue(value=self._key)

    async def _find_on_other_nodes(self, wanted: bytes) -> bytes:
        others = [node for node in sorted(self._controller.image.nodes) if wanted and node != self._controller.node_id]
        answers = await gather_results(
            READ_SESSION_KEY.call(partial(self._forward, node), Empty(), READ_MS) for node in others
        )
        keys = (answer.value for answer in answers if not isinstance(answer, RaftmqError))
        return next((key for key in keys if fingerprint(key) == wanted), b"")

    async def _replace(self, lost: bytes, timeout_ms: int) -> bytes:
        key = self._entropy(SECRET_BYTES)
        await self._controller.decide(lambda image: replace_session_key(image, lost, fingerprint(key)), timeout_ms)
        return key

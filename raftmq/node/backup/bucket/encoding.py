"""The bytes of blocks and manifests.

A block is a zstd frame with one part of a snapshot. Its digest is in the manifest. A manifest consists of "RMQP", the
format (u16), the id of the encryption key (8 bytes, or zeros), a zstd frame with a ``RestorePoint``, and the BLAKE2b
digest of all that (16 bytes).

With a key, each frame is replaced by a random nonce (12 bytes) and its AES-256-GCM ciphertext. Each chain has a key of
its own, derived with HKDF, which keeps the number of random nonces per key low. The name of the object is authenticated
too, so objects cannot be swapped.
"""

from __future__ import annotations

import os
import struct
from hashlib import blake2b
from pathlib import Path

import zstandard
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from google.protobuf.message import DecodeError

from raftmq.common.secret_files import read_secret_file
from raftmq.internal.v1 import peer_pb2
from raftmq.internal.v1.restore_point_pb2 import RestorePoint
from raftmq.node.backup.file_format import FRAME_BYTES_MAX, DamagedBackup, NoBackup
from raftmq.node.io_interfaces import SnapshotPart
from raftmq.node.transport.codec import MalformedFrame
from raftmq.node.transport.snapshot_codec import decode_part, encode_part

FORMAT = 1
_MAGIC = b"RMQP"
_HEADER = struct.Struct(">4sH8s")
_NO_KEY = bytes(8)
_KEY_BYTES = 32
_NONCE_BYTES = 12
_DIGEST_BYTES = 16


class WrongKey(NoBackup):
    """A restore point needs another encryption key, or none."""


class Key:
    """The secret that encrypts a bucket's restore points."""

    def __init__(self, secret: bytes) -> None:
        self._secret = secret
        self.id = self.derive("id")[: len(_NO_KEY)]

    @classmethod
    def read(cls, path: Path) -> Key:
        """Read a file with 64 hexadecimal digits. Raises NoBackup."""
        try:
            secret = bytes.fromhex(read_secret_file(path, "replace"))
        except OSError as error:
            raise NoBackup(f"the key file {path} cannot be read: {error.strerror}") from error
        except ValueError:
            secret = b""
        if len(secret) != _KEY_BYTES:
            raise NoBackup(f"the key file {path} must hold 64 hexadecimal digits, as 'openssl rand -hex 32' prints")
        return cls(secret)

    def derive(self, purpose: str) -> bytes:
        return HKDF(SHA256(), _KEY_BYTES, salt=None, info=f"raftmq backup {purpose}".encode()).derive(self._secret)


class ChainCodec:
    """Encodes the objects of one chain. Decoding raises DamagedBackup."""

    def __init__(self, chain: str, key: Key | None) -> None:
        self._key_id = _NO_KEY if key is None else key.id
        self._cipher = None if key is None else AESGCM(key.derive(chain))

    def encrypt(self, frame: bytes, name: str) -> bytes:
        """Return a frame as it is stored in the object `name`."""
        if self._cipher is None:
            return frame
        nonce = os.urandom(_NONCE_BYTES)
        return nonce + self._cipher.encrypt(nonce, frame, name.encode())

    def decrypt(self, data: bytes, name: str) -> bytes:
        if self._cipher is None:
            return data
        try:
            return self._cipher.decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], name.encode())
        except InvalidTag, ValueError:
            raise DamagedBackup("it fails authentication") from None

    def encode_manifest(self, manifest: RestorePoint, name: str) -> bytes:
        frame = zstandard.compress(manifest.SerializeToString(deterministic=True))
        body = _HEADER.pack(_MAGIC, FORMAT, self._key_id) + self.encrypt(frame, name)
        return body + digest_of(body)

    def decode_manifest(self, data: bytes, name: str) -> RestorePoint:
        """Also raises WrongKey, and NoBackup for an unknown format."""
        body = data[:-_DIGEST_BYTES]
        if len(body) < _HEADER.size or not body.startswith(_MAGIC) or digest_of(body) != data[-_DIGEST_BYTES:]:
            raise DamagedBackup("it fails its checksum")
        _, format_version, key_id = _HEADER.unpack_from(body)
        if format_version != FORMAT:
            raise NoBackup(f"the restore point has format {format_version}: use the release of raftmq that created it")
        if key_id == _NO_KEY != self._key_id:
            raise WrongKey("the restore point is not encrypted, so the key cannot authenticate it: omit --key-file")
        if key_id != self._key_id:
            problem = "pass it with --key-file" if self._cipher is None else f"the key file has {self._key_id.hex()}"
            raise WrongKey(f"the restore point is encrypted with the key whose id is {key_id.hex()}: {problem}")
        try:
            return RestorePoint.FromString(_decompress_frame(self.decrypt(body[_HEADER.size :], name)))
        except DecodeError as error:
            raise DamagedBackup(f"it cannot be decoded: {error}") from error


def digest_of(data: bytes) -> bytes:
    return blake2b(data, digest_size=_DIGEST_BYTES).digest()


def compress_part(part: SnapshotPart) -> bytes:
    return zstandard.compress(encode_part(part).SerializeToString())


def decode_block(frame: bytes) -> SnapshotPart:
    """Decode a block. Raises DamagedBackup."""
    try:
        return decode_part(peer_pb2.SnapshotPart.FromString(_decompress_frame(frame)))
    except (DecodeError, MalformedFrame) as error:
        raise DamagedBackup(f"a block cannot be decoded: {error}") from error


def _decompress_frame(frame: bytes) -> bytes:
    try:
        if not 0 <= zstandard.frame_content_size(frame) <= FRAME_BYTES_MAX:
            raise DamagedBackup("a compressed frame declares an invalid size")
        return zstandard.decompress(frame)
    except zstandard.ZstdError as error:
        raise DamagedBackup(f"a frame cannot be decompressed: {error}") from error

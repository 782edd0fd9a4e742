"""Stores users, their password verifiers and their access keys in the cluster metadata. It does no I/O.

The metadata holds password verifiers, from which no password can be recovered, and the secret with which nodes sign
headers. Neither appears in a ``repr``, so no log line, error or trace shows them. They are in the controller's log,
and therefore in backups. The metadata holds no secret part of an access key (see ``raftmq.common.auth.access_keys``),
and only a fingerprint of the key that signs sessions.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import field, replace
from types import MappingProxyType
from typing import TYPE_CHECKING

from raftmq.common.auth import rabbitmq_passwords
from raftmq.common.auth.acl_rules import EVERYONE
from raftmq.common.auth.scram import ITERATIONS_MIN, MECHANISMS, Verifier
from raftmq.common.frozen_dataclass import frozen
from raftmq.core.metadata.acls import RulesSet, revoke_all
from raftmq.core.metadata.immutable_maps import with_changes, without
from raftmq.core.records.batch import TIMESTAMP_MAX_MS
from raftmq.core.records.header_signatures import HeaderSigner
from raftmq.errors import AlreadyExists, InvalidArgument, NotFound, NotReady, PreconditionFailed

if TYPE_CHECKING:
    from raftmq.core.metadata.image import MetadataImage

USERS_MAX = 10_000
KEYS_MAX = 20_000
KEYS_OF_USER_MAX = 10
SECRET_BYTES = 32
ITERATIONS_MAX = 65_536
"""The maximum iteration count. A node must compute these itself when a client sends a password instead of a proof."""
SALT_BYTES = range(8, 65)
ENDED_MAX = 100
"""The maximum number of unexpired logouts remembered per user. Beyond it, those that expire first are forgotten, and
every session of the user that expires before the remaining ones counts as ended.
"""
CLOCK_SKEW_S = 3_600
"""Ended sessions are remembered this long past their expiry, because the clocks of nodes differ."""
_NAME = re.compile(r"[A-Za-z0-9._@+-]{1,128}")
_KEY_ID = re.compile(r"RMQK[A-Z2-7]{16}")
_SEED_FINGERPRINT = re.compile(r"[0-9a-f]{16}")


@frozen
class UserSet:
    """An event that adds a user or changes a password. The metadata image stores this event as the user's entry."""

    name: str
    version: int
    """A counter over the changes of all users, starting at 1. It is never reused, so the old sessions of a user who was
    deleted and added again stay invalid.
    """
    verifiers: tuple[Verifier, ...]
    """A password verifier for one or both SCRAM mechanisms, or a single one that was imported from RabbitMQ."""

    @property
    def is_imported(self) -> bool:
        return _is_imported(self.verifiers)


@frozen
class UserDeleted:
    """The password and all access keys of the user are gone."""

    name: str


@frozen
class ClusterSecretSet:
    """The cluster secret, which only the nodes know, was set. This happens once, when it is first needed."""

    secret: bytes = field(repr=False)


@frozen
class SessionKeySet:
    """Sessions are now signed with the key that has this fingerprint. See ``node.controller.session_keys``."""

    fingerprint: bytes


@frozen
class SealsRequired:
    """An event that turns on header signature checks. From then on, the headers that name a new record's sender or a
    dead letter's origin are trusted only if a node has signed them with an HMAC.

    This event occurs once. See ``records.header_signatures``.
    """

    since_ms: int


@frozen
class SessionEnded:
    """A user has logged out. The session is identified by the user's name and its expiry time in Unix seconds."""

    name: str
    expires_s: int
    now_s: int


@frozen
class AccessKeyMade:
    """An access key was created. The metadata image stores this event as the key's entry. Its user need not have a
    password.
    """

    key_id: str
    user: str
    seed: str
    """The name of the seed from which the key's secret is derived."""
    wall_ms: int


@frozen
class AccessKeyWithdrawn:
    key_id: str


KeyEvent = AccessKeyMade | AccessKeyWithdrawn
UserEvent = UserSet | UserDeleted | ClusterSecretSet | SessionKeySet | SealsRequired | SessionEnded | KeyEvent


@frozen
class Users:
    """All users at one version of the metadata."""

    by_name: Mapping[str, UserSet] = field(default_factory=lambda: MappingProxyType({}))
    newest_version: int = 0
    """The highest version that any user has had."""
    secret: bytes = field(default=b"", repr=False)
    """The cluster secret. It is empty until it is first needed."""
    ended: Mapping[str, tuple[int, ...]] = field(default_factory=lambda: MappingProxyType({}))
    """The expiry times of each user's ended sessions, ascending."""
    keys: Mapping[str, AccessKeyMade] = field(default_factory=lambda: MappingProxyType({}))
    """The access keys, keyed by id."""
    seals_since_ms: int = 0
    """The time from which records need seals, or 0 if they do not."""
    session_key_fingerprint: bytes = b""

    @property
    def seals(self) -> HeaderSigner:
        return HeaderSigner(self.secret, self.seals_since_ms)

    def names(self) -> list[str]:
        """Return the sorted names of all users with a password or an access key."""
        return sorted({*self.by_name, *(key.user for key in self.keys.values())})

    def access_key_ids(self, name: str) -> list[str]:
        """Return the sorted ids of a user's access keys."""
        return sorted(key.key_id for key in self.keys.values() if key.user == name)

    def version(self, name: str) -> int:
        """Return the user's version, or 0 if there is no such user."""
        user = self.by_name.get(name)
        return 0 if user is None else user.version

    def verifier(self, name: str, mechanism: str) -> Verifier | None:
        user = self.by_name.get(name)
        return (
            next((verifier for verifier in user.verifiers if verifier.mechanism == mechanism), None)
            if user is not None
            else None
        )

    def has_session_ended(self, name: str, expires_s: int) -> bool:
        """Return whether the user has logged out of the login session that is identified by this expiry time."""
        ended = self.ended.get(name, ())
        return expires_s in ended or (len(ended) == ENDED_MAX and expires_s < ended[0])

    def content(self) -> tuple[object, ...]:
        """Return all user state as a tuple, to be included in the hash of the cluster metadata."""
        keys = [
            (verifier.salt, verifier.stored_key, verifier.server_key)
            for _, user in sorted(self.by_name.items())
            for verifier in user.verifiers
        ]
        older = sorted(self.by_name.items()), keys, self.newest_version, self.secret, sorted(self.ended.items())
        return *older, *sorted(self.keys.items()), *filter(None, (self.seals_since_ms, self.session_key_fingerprint))


NO_USERS = Users()


def replay_user(users: Users, event: UserEvent) -> Users:
    """Apply a user event and return the updated users.

    This never fails: deleting a user that does not exist changes nothing, and the first cluster secret is kept.
    """
    match event:
        case UserSet():
            newest = max(users.newest_version, event.version)
            return replace(users, by_name=with_changes(users.by_name, {event.name: event}), newest_version=newest)
        case UserDeleted(name):
            return replace(
                users, by_name=without(users.by_name, [name]), keys=without(users.keys, users.access_key_ids(name))
            )
        case AccessKeyMade():
            return replace(users, keys=with_changes(users.keys, {event.key_id: event}))
        case AccessKeyWithdrawn(key_id):
            return replace(users, keys=without(users.keys, [key_id]))
        case ClusterSecretSet(secret):
            return replace(users, secret=users.secret or secret)
        case SessionKeySet(fingerprint):
            return replace(users, session_key_fingerprint=fingerprint)
        case SealsRequired(since_ms):
            return replace(users, seals_since_ms=users.seals_since_ms or since_ms)
        case SessionEnded(name, expires_s, now_s):
            ended = {**users.ended, name: tuple(sorted({*users.ended.get(name, ()), expires_s}))[-ENDED_MAX:]}
            kept = {user: tuple(at for at in listed if at > now_s - CLOCK_SKEW_S) for user, listed in ended.items()}
            return replace(users, ended=MappingProxyType({user: listed for user, listed in kept.items() if listed}))


def set_user(
    image: MetadataImage, name: str, verifiers: tuple[Verifier, ...], secret: bytes, *, is_known: bool = False
) -> Sequence[UserEvent]:
    """Add a user or, if `is_known` is set, change an existing user's password. The random `secret` becomes the cluster
    secret if the cluster does not have one yet.

    Raises InvalidArgument, which names the field of ``raftmq.v1.SetUserRequest``, AlreadyExists, NotFound, and
    PreconditionFailed if there are `USERS_MAX` users.
    """
    check_name(name, "name")
    _check_verifier_set(verifiers)
    existing_user = image.users.by_name.get(name)
    if existing_user is not None and existing_user.verifiers == verifiers:
        return []  # salts are random, so this is a retry of the same request
    if is_known and existing_user is None:
        raise NotFound(f"there is no user {name} with a password", field="name")
    if not is_known and existing_user is not None:
        raise AlreadyExists(f"there is a user {name} already", field="name")
    return _set_user_events(image, name, verifiers, secret)


def alter_verifiers(
    image: MetadataImage, name: str, verifiers: tuple[Verifier, ...], deleted: Sequence[str], secret: bytes
) -> Sequence[UserEvent]:
    """Set or delete a user's verifiers for some SCRAM mechanisms, and keep the others.

    The user is added with the first verifier and deleted with the last. A hash that was imported from RabbitMQ is
    replaced. Raises the errors of ``set_user``, for
    ``raftmq.v1.AlterScramCredentialsRequest``.
    """
    check_name(name, "name")
    named = [*(verifier.mechanism for verifier in verifiers), *deleted]
    if not named or len(set(named)) < len(named) or not MECHANISMS.keys() >= set(named):
        raise InvalidArgument(f"must name {' or '.join(MECHANISMS)} or both, each only once", field="verifiers")
    _check_verifier_fields(verifiers)
    present = [verifier for mechanism in MECHANISMS if (verifier := image.users.verifier(name, mechanism))]
    if missing := set(deleted) - {verifier.mechanism for verifier in present}:
        raise NotFound(f"user {name} has no credential for {min(missing)}", field="deleted_mechanisms")
    after = [*verifiers, *(verifier for verifier in present if verifier.mechanism not in named)]
    if not after:
        return [UserDeleted(name)]
    if set(after) == set(present):
        return []  # salts are random, so this is a retry of the same request
    return _set_user_events(image, name, tuple(sorted(after, key=lambda verifier: verifier.mechanism)), secret)


def _set_user_events(
    image: MetadataImage, name: str, verifiers: tuple[Verifier, ...], secret: bytes
) -> list[UserEvent]:
    if name not in image.users.by_name and len(image.users.by_name) >= USERS_MAX:
        raise PreconditionFailed(
            f"the cluster has reached the limit of {USERS_MAX} users: delete some first", field="name"
        )
    return [*set_cluster_secret(image, secret), UserSet(name, image.users.newest_version + 1, verifiers)]


def delete_user(image: MetadataImage, name: str) -> Sequence[UserEvent | RulesSet]:
    """Delete a user's password, access keys and allow rules. A user with only a certificate or a token has only the
    rules. Raises NotFound.
    """
    revoked = [] if name == EVERYONE else revoke_all(image.rules, name)
    if name not in image.users.by_name and not image.users.access_key_ids(name) and not revoked:
        raise NotFound(f"there is no user {name[:128]!r}", field="name")
    return [UserDeleted(name), *revoked]


def add_access_key(image: MetadataImage, key: AccessKeyMade) -> Sequence[UserEvent]:
    """Add an access key, whose id must be random. Raises InvalidArgument, or PreconditionFailed if there are too
    many.
    """
    check_name(key.user, "user")
    if key.key_id in image.users.keys:
        return []  # ids are random, so this is a retry of the same request
    if len(image.users.access_key_ids(key.user)) >= KEYS_OF_USER_MAX:
        raise PreconditionFailed(
            f"{key.user} has reached the limit of {KEYS_OF_USER_MAX} access keys: revoke one first", field="user"
        )
    if len(image.users.keys) >= KEYS_MAX:
        raise PreconditionFailed(
            f"the cluster has reached the limit of {KEYS_MAX} access keys: revoke some first", field="user"
        )
    return [key]


def import_access_key(image: MetadataImage, key: AccessKeyMade) -> Sequence[UserEvent]:
    """Add an access key of another cluster. Raises the errors of ``add_access_key``, and AlreadyExists if another key
    has its id.
    """
    check_name(key.user, "copy.user")
    if not _KEY_ID.fullmatch(key.key_id):
        raise InvalidArgument("must be the id of an access key", field="copy.key_id")
    if not _SEED_FINGERPRINT.fullmatch(key.seed):
        raise InvalidArgument("must be 16 hexadecimal digits", field="copy.seed_fingerprint")
    if not 0 <= key.wall_ms <= TIMESTAMP_MAX_MS:
        raise InvalidArgument("must be between the years 1970 and 9999", field="copy.created_at")
    if image.users.keys.get(key.key_id, key) != key:
        raise AlreadyExists("another access key has this id", field="copy.key_id")
    return add_access_key(image, key)


def withdraw_key(image: MetadataImage, key_id: str) -> Sequence[UserEvent]:
    """Revoke an access key. Raises NotFound without quoting the id, in case the caller passed the secret instead."""
    if key_id not in image.users.keys:
        raise NotFound("there is no access key with this id", field="key_id")
    return [AccessKeyWithdrawn(key_id)]


def end_session(image: MetadataImage, name: str, expires_s: int, now_s: int) -> Sequence[UserEvent]:
    """Record a logout. `now_s` is in seconds since the Unix epoch."""
    return [] if image.users.has_session_ended(name, expires_s) else [SessionEnded(name, expires_s, now_s)]


def set_cluster_secret(image: MetadataImage, secret: bytes) -> Sequence[UserEvent]:
    return [] if image.users.secret else [ClusterSecretSet(secret)]


def replace_session_key(image: MetadataImage, lost: bytes, fingerprint: bytes) -> Sequence[UserEvent]:
    """Replace the key whose fingerprint is `lost`. Raises NotReady if another key has replaced it already."""
    if image.users.session_key_fingerprint != lost:
        raise NotReady("the key for signing sessions has just been replaced")
    return [SessionKeySet(fingerprint)]


def require_header_signatures(image: MetadataImage, secret: bytes, now_ms: int) -> Sequence[UserEvent]:
    """Start requiring HMAC signatures on the headers that name a new record's sender or a dead letter's origin, unless
    they are already required.

    `secret` becomes the cluster secret if there is none yet.
    """
    return [] if image.users.seals_since_ms else [*set_cluster_secret(image, secret), SealsRequired(now_ms)]


def is_local_name(name: str) -> bool:
    """Return whether a user with a password or an access key can have this name."""
    return _NAME.fullmatch(name) is not None


def check_name(name: str, where: str) -> None:
    """Validate a user name. Raises InvalidArgument, which names the field `where`."""
    if not is_local_name(name):
        raise InvalidArgument("a user name must have 1 to 128 characters from a-z, A-Z, 0-9 and '._@+-'", field=where)


def _is_imported(verifiers: Sequence[Verifier]) -> bool:
    return len(verifiers) == 1 and verifiers[0].mechanism in rabbitmq_passwords.MECHANISMS


def _check_verifier_set(verifiers: Sequence[Verifier]) -> None:
    if not _is_imported(verifiers) and sorted(verifier.mechanism for verifier in verifiers) != sorted(MECHANISMS):
        raise InvalidArgument(f"must have one SCRAM verifier for each of {', '.join(MECHANISMS)}", field="verifiers")
    _check_verifier_fields(verifiers)


def _check_verifier_fields(verifiers: Sequence[Verifier]) -> None:
    for number, verifier in enumerate(verifiers):
        size = 64 if verifier.mechanism == "SCRAM-SHA-512" else 32
        where = f"verifiers[{number}]"
        if len(verifier.salt) not in SALT_BYTES:
            raise InvalidArgument("a salt must be 8 to 64 bytes long", field=f"{where}.salt")
        if not ITERATIONS_MIN <= verifier.iterations <= ITERATIONS_MAX:
            raise InvalidArgument(f"must be between {ITERATIONS_MIN} and {ITERATIONS_MAX}", field=f"{where}.iterations")
        for name in ("stored_key", "server_key"):
            if len(getattr(verifier, name)) != size:
                raise InvalidArgument(f"must be {size} bytes long for {verifier.mechanism}", field=f"{where}.{name}")

"""Access keys: their secrets, the seed file, and authentication with them."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from raftmq.common.auth.access_keys import (
    READ_EVERY_S,
    SeedFileCache,
    UnknownKey,
    derive_secret,
    new_key_id,
    new_seed,
    parse_seeds,
)
from raftmq.common.auth.authentication import Authenticator
from raftmq.common.auth.scram import make_verifiers
from raftmq.core.metadata import events
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.users import (
    KEYS_OF_USER_MAX,
    AccessKeyMade,
    UserEvent,
    add_access_key,
    delete_user,
    set_user,
    withdraw_key,
)
from raftmq.errors import InvalidArgument, NotFound, Overloaded, PreconditionFailed, Unauthenticated, Unavailable

HERE = "10.0.0.1"
THERE = "10.0.0.2"


class NodeWithKeys:
    """A node with a file of seeds, and the metadata that it knows."""

    def __init__(self, directory: Path) -> None:
        self.file = directory / "access.seed"
        self.now = 0.0
        self.write(new_seed())
        self.image = MetadataImage()
        self.log: list[UserEvent] = []
        self.failures: list[tuple[str, str]] = []
        self.node = Authenticator(lambda: self.image.users, "cluster", seeds=SeedFileCache(self.file, lambda: self.now))
        self.node.note_failure = lambda *failure: self.failures.append(failure)

    def write(self, text: bytes) -> None:
        self.file.write_bytes(text)
        self.file.chmod(0o600)
        self.now += READ_EVERY_S

    def apply(self, *happened: UserEvent) -> None:
        self.log += happened
        for event in happened:
            self.image = self.image.replay(event)

    async def add(self, user: str = "billing") -> tuple[str, str]:
        name, seed = await self.node.seeds.for_new_keys()
        key = AccessKeyMade(new_key_id(), user, name, 1)
        self.apply(*add_access_key(self.image, key))
        return key.key_id, derive_secret(seed, key.key_id, user)

    async def user(self, key_id: str, secret: str, address: str = HERE) -> str:
        return (await self.node.authenticate_access_key(key_id, address, secret.__eq__)).name


@pytest.fixture
def keyed(tmp_path: Path) -> NodeWithKeys:
    return NodeWithKeys(tmp_path)


def test_access_key_secret_derivation_is_stable_across_releases() -> None:
    ((name, seed),) = parse_seeds(b"# a remark\r\n" + b"0f" * 32 + b" \r\ntoo short\n").items()
    assert (name, derive_secret(seed, "RMQK1", "billing")) == (
        "908ed5d837a09d80",
        "UPYKPIYTKUKBPJRTZB5HE22MESBUE7GHDPBPKNPL",
    )


async def test_access_key_authenticates_its_user_until_the_key_is_revoked(keyed: NodeWithKeys) -> None:
    old = await keyed.add()
    new = await keyed.add()
    assert re.fullmatch(r"[A-Z2-7]{20} [A-Z2-7]{40}", " ".join(old))
    assert (await keyed.user(*old), await keyed.user(*new)) == ("billing", "billing")
    with pytest.raises(Unauthenticated, match="the signature does not match the request"):
        await keyed.user(old[0], new[1])
    keyed.apply(*withdraw_key(keyed.image, old[0]))
    with pytest.raises(UnknownKey):
        await keyed.user(*old)
    with pytest.raises(NotFound):
        withdraw_key(keyed.image, old[0])
    assert await keyed.user(*new) == "billing"
    assert keyed.failures == [("billing", HERE), ("", HERE)]


async def test_access_keys_survive_a_password_change_but_not_user_deletion(keyed: NodeWithKeys) -> None:
    key = await keyed.add()
    other = await keyed.add("shop")
    assert keyed.image.users.names() == ["billing", "shop"]
    keyed.apply(*set_user(keyed.image, "billing", make_verifiers("password"), b"secret"))
    assert await keyed.user(*key) == "billing"
    keyed.apply(*delete_user(keyed.image, "billing"))
    keyed.apply(*set_user(keyed.image, "billing", make_verifiers("password"), b"secret"))
    with pytest.raises(UnknownKey):
        await keyed.user(*key)
    assert await keyed.user(*other) == "shop"
    keyed.apply(*delete_user(keyed.image, "shop"))  # who never had a password
    assert not keyed.image.users.keys


async def test_access_key_secret_is_not_stored_in_metadata_and_cannot_be_verified_without_the_seed_file(
    keyed: NodeWithKeys,
) -> None:
    key = await keyed.add()
    stored, (seed,) = events.encode(keyed.log), parse_seeds(keyed.file.read_bytes()).values()
    assert not any(secret in stored for secret in (key[1].encode(), seed, seed.hex().encode()))
    keyed.write(new_seed())
    with pytest.raises(Unavailable, match="this node lacks the seed"):
        await keyed.user(*key)


async def test_access_keys_derived_from_the_old_and_new_master_seed_both_work_during_rotation(
    keyed: NodeWithKeys,
) -> None:
    old = await keyed.add()
    first = keyed.file.read_bytes()
    second = new_seed()
    keyed.write(second + first)
    new = await keyed.add()
    assert (await keyed.user(*old), await keyed.user(*new)) == ("billing", "billing")
    keyed.write(second)
    assert await keyed.user(*new) == "billing"
    with pytest.raises(Unavailable):
        await keyed.user(*old)


async def test_access_key_creation_fails_without_a_master_seed_file_or_beyond_the_per_user_limit(
    keyed: NodeWithKeys,
) -> None:
    with pytest.raises(InvalidArgument):
        await keyed.add("*")
    for _ in range(KEYS_OF_USER_MAX):
        await keyed.add()
    with pytest.raises(PreconditionFailed, match="access keys: revoke one first"):
        await keyed.add()
    keyed.file.unlink()
    with pytest.raises(PreconditionFailed, match="raftmq certs create"):
        await keyed.add("shop")


async def test_wrong_signatures_are_throttled_per_access_key_and_address(keyed: NodeWithKeys) -> None:
    key = await keyed.add()
    neighbour = await keyed.add()
    for _ in range(10):
        with pytest.raises(Unauthenticated):
            await keyed.user(key[0], "a guess")
    with pytest.raises(Overloaded):
        await keyed.user(*key)
    assert (await keyed.user(*neighbour), await keyed.user(*key, THERE)) == ("billing", "billing")

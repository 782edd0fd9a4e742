from __future__ import annotations

from dataclasses import replace

import pytest

from raftmq.common.auth.scram import Verifier, make_verifier, make_verifiers
from raftmq.core.metadata.events import Event
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.users import (
    CLOCK_SKEW_S,
    ENDED_MAX,
    ClusterSecretSet,
    UserDeleted,
    Users,
    UserSet,
    alter_verifiers,
    delete_user,
    end_session,
    set_user,
)
from raftmq.errors import AlreadyExists, InvalidArgument, NotFound

FIRST = make_verifiers("first")
SECOND = make_verifiers("second")
SECRET = b"of the cluster"


def after(image: MetadataImage, *events: Event) -> MetadataImage:
    for event in events:
        image = image.replay(event)
    return image


@pytest.fixture
def image() -> MetadataImage:
    return after(MetadataImage(), *set_user(MetadataImage(), "billing", FIRST, SECRET))


def test_cluster_secret_is_set_with_the_first_user_and_never_changes(image: MetadataImage) -> None:
    assert image.users.secret == SECRET
    changed = after(image, *set_user(image, "other", SECOND, b"another"), ClusterSecretSet(b"another"))
    assert changed.users.secret == SECRET
    assert changed.users.verifier("other", "SCRAM-SHA-512") == SECOND[1]
    assert changed.users.verifier("nobody", "SCRAM-SHA-512") is None


def test_users_credential_version_keeps_rising_even_if_the_user_is_deleted_and_recreated(image: MetadataImage) -> None:
    assert image.users.version("billing") == 1
    changed = after(image, *set_user(image, "billing", SECOND, b"", is_known=True))
    assert changed.users.version("billing") == 2
    gone = after(changed, *delete_user(changed, "billing"))
    assert gone.users.version("billing") == 0
    assert after(gone, *set_user(gone, "billing", FIRST, b"")).users.version("billing") == 3


def test_repeating_a_user_creation_is_idempotent(image: MetadataImage) -> None:
    assert set_user(image, "billing", FIRST, b"") == []
    with pytest.raises(AlreadyExists):
        set_user(image, "billing", SECOND, b"")


def test_updating_or_deleting_an_unknown_user_is_rejected(image: MetadataImage) -> None:
    with pytest.raises(NotFound):
        set_user(image, "other", FIRST, b"", is_known=True)
    with pytest.raises(NotFound):
        delete_user(image, "other")


def test_metadata_remembers_a_logged_out_login_session_until_it_expires(image: MetadataImage) -> None:
    ended = after(image, *end_session(image, "billing", 50_000, 7_000))
    assert ended.users.has_session_ended("billing", 50_000)
    assert not ended.users.has_session_ended("billing", 50_001)
    assert not ended.users.has_session_ended("other", 50_000)
    assert end_session(ended, "billing", 50_000, 7_001) == []
    later = after(ended, *end_session(ended, "other", 90_000, 50_000 + CLOCK_SKEW_S))
    assert dict(later.users.ended) == {"other": (90_000,)}
    assert ended.digest() != image.digest()


def test_metadata_stores_a_bounded_number_of_logged_out_sessions_per_user(image: MetadataImage) -> None:
    """At the limit, the user's oldest sessions end, although some of them may be in use."""
    for expires_s in range(50_000, 50_000 + 2 * ENDED_MAX, 2):
        assert not image.users.has_session_ended("billing", expires_s)
        image = after(image, *end_session(image, "billing", expires_s, 7_000))
    assert not image.users.has_session_ended("billing", 50_001)
    image = after(image, *end_session(image, "billing", 60_000, 7_000))
    assert len(image.users.ended["billing"]) == ENDED_MAX
    assert [image.users.has_session_ended("billing", at) for at in (50_000, 50_001, 50_003, 60_000)] == [
        True,
        True,
        False,
        True,
    ]


def test_metadata_applies_events_for_unknown_or_deleted_users_without_an_error(image: MetadataImage) -> None:
    """Events from a leader with another image must not stop the controller."""
    changed = after(image, UserDeleted("other"), UserSet("billing", 0, ()), UserDeleted("billing"))
    assert changed.users.newest_version == 1


@pytest.mark.parametrize(
    ("name", "verifiers", "field"),
    [
        ("", FIRST, "name"),
        ("a b", FIRST, "name"),
        ("a:b", FIRST, "name"),
        ("u" * 129, FIRST, "name"),
        ("u", FIRST[:1], "verifiers"),
        ("u", (FIRST[0], FIRST[0]), "verifiers"),
        ("u", (replace(FIRST[0], salt=b""), FIRST[1]), "verifiers[0].salt"),
        ("u", (FIRST[0], replace(FIRST[1], iterations=1)), "verifiers[1].iterations"),
        ("u", (FIRST[0], replace(FIRST[1], server_key=bytes(32))), "verifiers[1].server_key"),
    ],
)
def test_invalid_user_name_or_verifiers_are_rejected(name: str, verifiers: tuple[Verifier, ...], field: str) -> None:
    with pytest.raises(InvalidArgument) as error:
        set_user(MetadataImage(), name, verifiers, SECRET)
    assert error.value.field == field


def test_user_secrets_are_hidden_from_repr_but_covered_by_the_digest(image: MetadataImage) -> None:
    text = repr(image) + repr(list(set_user(MetadataImage(), "billing", FIRST, SECRET)))
    secrets = [SECRET, *(getattr(one, name) for one in FIRST for name in ("salt", "stored_key", "server_key"))]
    assert [secret for secret in secrets if repr(secret)[2:-1] in text or secret.hex() in text] == []
    spoilt = Verifier(*(getattr(FIRST[0], name) for name in ("mechanism", "salt", "iterations")), bytes(32), bytes(32))
    assert after(image, UserSet("billing", 1, (spoilt, FIRST[1]))).digest() != image.digest()


def test_altering_one_scram_mechanism_keeps_the_other() -> None:
    sha_256, sha_512 = make_verifiers("old password")
    new = make_verifier("SCRAM-SHA-512", "new password")
    image = MetadataImage(users=Users({"clerk": UserSet("clerk", 1, (sha_256, sha_512))}, 1, b"secret"))
    assert alter_verifiers(image, "clerk", (new,), (), b"") == [UserSet("clerk", 2, (sha_256, new))]
    assert alter_verifiers(image, "clerk", (sha_512,), (), b"") == []
    (single,) = alter_verifiers(image, "clerk", (), ["SCRAM-SHA-256"], b"")
    assert single.verifiers == (sha_512,)
    assert alter_verifiers(image, "clerk", (), ["SCRAM-SHA-256", "SCRAM-SHA-512"], b"") == [UserDeleted("clerk")]

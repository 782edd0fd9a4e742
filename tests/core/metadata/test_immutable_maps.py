"""``SharedMap`` behaves like a dict, and the cost of a change depends only on its size."""

from __future__ import annotations

from collections.abc import Mapping
from random import Random

import pytest

from raftmq.core.metadata import immutable_maps
from raftmq.core.metadata.immutable_maps import SharedMap, differences, tracked_changed_keys, with_changes, without

pytestmark = pytest.mark.extended


class Key(int):
    """Counts how often a dict requests its hash, which is once for each key that is inserted individually."""

    hashed = 0

    def __hash__(self) -> int:
        Key.hashed += 1
        return int.__hash__(self)

    __eq__ = int.__eq__


def test_updating_and_diffing_an_immutable_map_does_not_rehash_all_of_its_keys() -> None:
    known = SharedMap({Key(number): str(number) for number in range(1_000)})
    Key.hashed = 0
    fewer = without(with_changes(known, {Key(1_000): "new"}), [Key(0), Key(7_777)])
    assert differences(known, fewer) == [(None, "new"), ("0", None)]
    assert Key.hashed < 50


@pytest.mark.parametrize("seed", range(20))
def test_every_version_of_an_immutable_map_matches_a_dict_under_random_changes(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(immutable_maps, "REMEMBERED", 30)
    rng = Random(seed)
    versions: list[tuple[Mapping[int, str], dict[int, str]]] = [(SharedMap(), {})]
    for step in range(300):
        shared, plain = versions[-1] if rng.random() < 0.9 else rng.choice(versions)
        keys = rng.sample(range(80), rng.randint(0, 3))
        if rng.random() < 0.6:
            changes = {key: f"{key} at {step}" for key in keys}
            versions.append((with_changes(shared, changes), plain | changes))
        else:
            versions.append((without(shared, keys), {key: value for key, value in plain.items() if key not in keys}))
        shared, plain = versions[-1]
        assert all((key in shared, shared.get(key)) == (key in plain, plain.get(key)) for key in range(80))
        assert len(shared) == len(plain)
        other, others = rng.choice(versions[-40:])
        expected = {(others.get(key), plain.get(key)) for key in range(80) if others.get(key) != plain.get(key)}
        assert sorted(differences(other, shared), key=str) == sorted(expected, key=str)
    assert all(list(shared.items()) == list(plain.items()) for shared, plain in versions)


def test_immutable_map_lists_the_keys_changed_since_an_ancestor_in_order_of_last_change() -> None:
    first = SharedMap({"a": 1})
    last = with_changes(without(with_changes(first, {"b": 2, "c": 3}), ["a", "b"]), {"b": 4})
    assert tracked_changed_keys(first, last) == ["c", "a", "b"]
    assert (
        tracked_changed_keys(last, first)
        is tracked_changed_keys({"a": 1}, last)
        is tracked_changed_keys(with_changes(first, {}), last)
        is None
    )

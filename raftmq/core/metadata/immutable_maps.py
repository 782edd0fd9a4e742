"""Immutable mappings that share structure with the mappings derived from them, and that track which keys changed.

An image has thousands of topics and bindings, an event changes one of them, and every node replays every event. So a
changed mapping shares a base dictionary with its parent, and keeps its changes in a small dictionary on top. The
changes are merged into a new base when their number reaches about the square root of its size, or when the mapping is
iterated. Keys have the same order as in a ``dict``.

Code that follows images, such as replicas and routers, gets the keys that differ from the mapping it saw last, and
processes only those.
"""

from __future__ import annotations

from collections.abc import ItemsView, Iterable, Iterator, KeysView, Mapping, ValuesView
from typing import Any

REMEMBERED = 1_000
"""The number of consecutive changes whose keys a mapping remembers. Then the history restarts, and readers of the
mapping compare all entries once.
"""


class _Change[KeyT]:
    """One link in the change history of a mapping: the keys that one update changed, and the previous link."""

    __slots__ = ("before", "count", "keys")

    def __init__(self, keys: tuple[KeyT, ...] = (), before: _Change[KeyT] | None = None) -> None:
        self.keys = keys
        self.before = before
        self.count: int = 0 if before is None else before.count + 1


class SharedMap[KeyT, ValueT](Mapping[KeyT, ValueT]):
    """An immutable mapping that is cheap to copy with changes.

    Invariant: the entries are those of `_base_entries` without the keys `_removed_keys`, then updated by
    `_overlay_entries`. Dictionaries that two mappings share are never written to.
    """

    __slots__ = ("_base_entries", "_latest_change", "_length", "_overlay_entries", "_removed_keys")

    def __init__(self, entries: Mapping[KeyT, ValueT] | None = None) -> None:
        self._base_entries: dict[KeyT, ValueT] = dict(entries or {})
        self._removed_keys: set[KeyT] = set()
        self._overlay_entries: dict[KeyT, ValueT] = {}
        self._length = len(self._base_entries)
        self._latest_change: _Change[KeyT] = _Change()

    def get(self, key: KeyT, default: Any = None, /) -> Any:
        if key in self._overlay_entries:
            return self._overlay_entries[key]
        return default if self._removed_keys and key in self._removed_keys else self._base_entries.get(key, default)

    def __getitem__(self, key: KeyT) -> ValueT:
        if key in self._overlay_entries:
            return self._overlay_entries[key]
        if key in self._removed_keys:
            raise KeyError(key)
        return self._base_entries[key]

    def __contains__(self, key: object) -> bool:
        return key in self._overlay_entries or (key in self._base_entries and key not in self._removed_keys)

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[KeyT]:
        return iter(self._flatten())

    def keys(self) -> KeysView[KeyT]:
        return self._flatten().keys()

    def values(self) -> ValuesView[ValueT]:
        return self._flatten().values()

    def items(self) -> ItemsView[KeyT, ValueT]:
        return self._flatten().items()

    def __repr__(self) -> str:
        return repr(self._flatten())

    def with_changes(self, changes: Mapping[KeyT, ValueT], gone: Iterable[KeyT] = ()) -> SharedMap[KeyT, ValueT]:
        """Return a copy with the keys in `gone` removed, and then `changes` applied."""
        if (len(self._overlay_entries) + len(self._removed_keys)) ** 2 > 2 * len(self._base_entries):
            self._flatten()
        after: SharedMap[KeyT, ValueT] = object.__new__(SharedMap)
        after._base_entries, after._removed_keys, after._overlay_entries = (
            self._base_entries,
            self._removed_keys.copy(),
            self._overlay_entries.copy(),
        )
        removed = [key for key in dict.fromkeys(gone) if key in self]
        for key in removed:
            after._overlay_entries.pop(key, None)
            after._removed_keys.add(key)
        after._length = self._length - len(removed) + sum(key not in after for key in changes)
        after._overlay_entries.update(changes)
        after._latest_change = (
            _Change((*removed, *changes), self._latest_change) if self._latest_change.count < REMEMBERED else _Change()
        )
        return after

    def keys_changed_since(self, before: Mapping[KeyT, ValueT]) -> list[KeyT] | None:
        """Return the keys that were set or removed since `before`, ordered by their last change, or None if unknown."""
        if not isinstance(before, SharedMap):
            return None
        keys: list[KeyT] = []
        change = self._latest_change
        while change is not before._latest_change:
            if change.before is None or change.count <= before._latest_change.count:
                return None
            keys += reversed(change.keys)
            change = change.before
        return list(dict.fromkeys(keys))[::-1]

    def _flatten(self) -> dict[KeyT, ValueT]:
        if self._overlay_entries or self._removed_keys:
            bulk = self._base_entries.copy()
            for key in self._removed_keys:
                bulk.pop(key, None)
            bulk.update(self._overlay_entries)
            self._base_entries = bulk
            self._removed_keys = set()
            self._overlay_entries = {}
        return self._base_entries


def _as_shared_map[KeyT, ValueT](mapping: Mapping[KeyT, ValueT]) -> SharedMap[KeyT, ValueT]:
    return mapping if type(mapping) is SharedMap else SharedMap(mapping)


def with_changes[KeyT, ValueT](mapping: Mapping[KeyT, ValueT], changes: Mapping[KeyT, ValueT]) -> Mapping[KeyT, ValueT]:
    return _as_shared_map(mapping).with_changes(changes)


def without[KeyT, ValueT](mapping: Mapping[KeyT, ValueT], gone: Iterable[KeyT]) -> Mapping[KeyT, ValueT]:
    return _as_shared_map(mapping).with_changes({}, gone)


def tracked_changed_keys[KeyT, ValueT](
    before: Mapping[KeyT, ValueT], after: Mapping[KeyT, ValueT]
) -> list[KeyT] | None:
    """Return the keys that changed between two mappings, or None if unknown. See ``SharedMap.keys_changed_since``."""
    return after.keys_changed_since(before) if isinstance(after, SharedMap) else None


def differences[KeyT, ValueT](
    before: Mapping[KeyT, ValueT], after: Mapping[KeyT, ValueT]
) -> list[tuple[ValueT | None, ValueT | None]]:
    """Return (old, new) for each key whose value is a different object in `after` than in `before`.

    None stands for a missing key. If one mapping derives from the other, the cost is proportional to the differences.
    """
    return [(before.get(key), after.get(key)) for key in changed_keys(before, after)]


def changed_keys[KeyT, ValueT](before: Mapping[KeyT, ValueT], after: Mapping[KeyT, ValueT]) -> list[KeyT]:
    """Return the keys that were added, removed or replaced between two mappings. Values are compared by identity."""
    if after is before:
        return []
    if not before:
        return list(after)
    keys = tracked_changed_keys(before, after)
    candidates = dict.fromkeys((*before, *after)) if keys is None else keys
    return [key for key in candidates if before.get(key) is not after.get(key)]

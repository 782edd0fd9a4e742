"""The keys of a bucket's objects. A listing alone tells which restore points exist, without the encryption key.

::

    chains/<history>/<chain>/points/<id>.<duration in ms>[.incomplete]    the manifest of a restore point
    chains/<history>/<chain>/packs/<id>.<number>                          the blocks that it has added
    chains/<history>/<chain>/points/damaged                               a read has found damage in the chain

A history is named after its cluster's id. If several clusters have that id, later ones add ``_2``, ``_3`` and so on.

An id consists of the time at which the restore point began and a random number. A chain has the id of its first restore
point. Keys of any other form are ignored, and never deleted.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from datetime import UTC, datetime, timedelta
from itertools import count
from random import Random

from raftmq.common.frozen_dataclass import frozen
from raftmq.node.backup.file_format import NoBackup

CHAINS = "chains"
CLOCK_STEP_MS = 60_000
"""A restore point that began further than this in the future shows that a clock is wrong, or was."""
_ID = r"[0-9]{8}T[0-9]{6}\.[0-9]{3}Z-[0-9a-f]{8}"
_CHAIN = rf"{CHAINS}/[0-9A-Za-z_-]+/({_ID})"
_POINT = re.compile(rf"({_CHAIN})/points/({_ID})\.(0|[1-9][0-9]{{0,10}})(\.incomplete)?")
_PACK = re.compile(rf"({_CHAIN})/packs/{_ID}\.[0-9]{{8}}")
_EPOCH = datetime.fromtimestamp(0, UTC)
_MILLISECOND = timedelta(milliseconds=1)


class AmbiguousPoint(NoBackup):
    """Several restore points could be meant, and the wrong one would lose data. `choices` has them."""

    def __init__(self, message: str, choices: Sequence[Point]) -> None:
        super().__init__(message)
        self.choices = tuple(choices)


@frozen
class Point:
    """A restore point, as its key describes it. Times are by the clock of the machine that made it."""

    chain: str
    """The folder of its chain."""
    id: str
    duration_ms: int
    is_complete: bool = True
    """Whether all partitions could be read."""

    @property
    def key(self) -> str:
        return f"{self.chain}/points/{self.id}.{self.duration_ms}{'' if self.is_complete else '.incomplete'}"

    @property
    def history(self) -> str:
        return self.chain.split("/")[1]

    @property
    def cluster_id(self) -> str:
        return self.history.partition("_")[0]

    @property
    def is_full(self) -> bool:
        """Whether it is the first of its chain."""
        return self.chain.endswith(self.id)

    @property
    def began_ms(self) -> int:
        """It contains everything that was acknowledged before this time."""
        return timestamp_in_name(self.id)

    @property
    def ended_ms(self) -> int:
        """It contains nothing that happened after this time."""
        return self.began_ms + self.duration_ms


def new_point_id(now_ms: int, rng: Random) -> str:
    return f"{_EPOCH + now_ms * _MILLISECOND:%Y%m%dT%H%M%S}.{now_ms % 1000:03}Z-{rng.getrandbits(32):08x}"


def timestamp_in_name(name: str) -> int:
    """Return the time in the id of a restore point, or in the folder of a chain. Raises ValueError."""
    return (datetime.fromisoformat(name.rpartition("/")[2].partition("-")[0]) - _EPOCH) // _MILLISECOND


def history_folder(history: str) -> str:
    return f"{CHAINS}/{history}"


def new_history_name(cluster_id: str, taken: Collection[str]) -> str:
    names = (cluster_id if number == 1 else f"{cluster_id}_{number}" for number in count(1))
    return next(name for name in names if name not in taken)


def damage_marker_key(chain: str) -> str:
    """Return the key that marks a chain as damaged. It sorts after the chain's manifests."""
    return f"{chain}/points/damaged"


def pack_name(point_id: str, number: int) -> str:
    """Return the name of a pack. The packs of a restore point and its ancestors sort in the order of writing."""
    return f"{point_id}.{number:08}"


def pack_key(chain: str, name: str) -> str:
    return f"{chain}/packs/{name}"


def chain_of_pack(key: str) -> str | None:
    """Return the folder of a pack's chain, or None if `key` is not that of a pack."""
    match = _PACK.fullmatch(key)
    return match[1] if match and _has_valid_timestamp(match[2]) else None


def points_in(keys: Iterable[str]) -> list[Point]:
    """Return the restore points among `keys`, oldest first."""
    points = (
        Point(match[1], match[3], int(match[4]), not match[5])
        for match in map(_POINT.fullmatch, keys)
        if match and _has_valid_timestamp(match[2]) and _has_valid_timestamp(match[3])
    )
    return sorted(points, key=lambda point: point.id)


def choose_restore_point(
    points: Sequence[Point], at_ms: int | None = None, point_id: str | None = None, now_ms: int | None = None
) -> Point:
    """Return the point with `point_id`, or else the newest one that had ended by `at_ms`. `points` is oldest first.

    Raises NoBackup, or AmbiguousPoint if several histories have such a point, if it lacks partitions that an earlier
    one has, or if it began after `now_ms`. A point from a clock that ran ahead would otherwise hide all that follow it.
    """
    if not points:
        raise NoBackup("there is no restore point at this location: check the bucket and the prefix")
    if point_id is not None:
        if named := [point for point in points if point.id == point_id]:
            return named[0]
        raise NoBackup(f"there is no restore point {point_id!r}: 'raftmq restore --list' shows those that exist")
    candidates = [point for point in points if at_ms is None or point.ended_ms <= at_ms]
    if not candidates:
        earliest = format_end_time(min(point.ended_ms for point in points))
        raise NoBackup(f"there is no restore point that old: the earliest time that can be restored is {earliest}")
    newest = list({point.history: point for point in candidates}.values())
    if len(newest) > len({point.cluster_id for point in newest}):
        raise AmbiguousPoint(
            "this location has several histories of one cluster, which was recovered or copied",
            newest,
        )
    if len(newest) > 1:
        raise AmbiguousPoint("this location has restore points of several clusters", newest)
    if now_ms is not None and newest[0].began_ms > now_ms + CLOCK_STEP_MS >= candidates[0].began_ms:
        past = next(point for point in reversed(candidates) if point.began_ms <= now_ms + CLOCK_STEP_MS)
        raise AmbiguousPoint("the newest restore point is in the future, so a clock is or was wrong", [past, *newest])
    complete = [point for point in candidates if point.is_complete]
    if complete and not newest[0].is_complete:
        raise AmbiguousPoint("the newest restore point lacks partitions, unlike an older one", [complete[-1], *newest])
    return newest[0]


def format_end_time(ended_ms: int) -> str:
    """Format the end of a restore point. It is rounded up to the second, so that `choose` accepts the point at it."""
    return f"{_EPOCH + timedelta(seconds=-(-ended_ms // 1000)):%Y-%m-%dT%H:%M:%SZ}"


def _has_valid_timestamp(name: str) -> bool:
    try:
        return 0 <= timestamp_in_name(name) < 2**47
    except ValueError:
        return False

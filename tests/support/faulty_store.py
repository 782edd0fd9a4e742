"""An object store that fails one chosen read."""

from __future__ import annotations

from raftmq.node.object_store.interface import ObjectMissing, StoreUnavailable

FAULTS = "error", "short", "missing"


def fail_one_read(patch, store, fault, number):
    """Spoil read `number` of `store`, where each object of a listing counts as one. Return a list that names it.

    A listing is cut off at that object, or lacks its whole folder.
    """
    get = store.get
    list_objects = store.list
    hits = []
    reads = []

    def strikes(what):
        reads.append(what)
        if len(reads) - 1 != number:
            return False
        hits.append(what)
        if fault == "error":
            raise StoreUnavailable(what)
        return True

    async def faulty_get(key, start=0, length=None):
        content = await get(key, start, length)
        if not strikes(f"get {key}"):
            return content
        if fault == "missing":
            raise ObjectMissing(f"{key} does not exist", key)
        return content[: len(content) // 2]

    async def faulty_list(prefix="", after=""):
        objects = await list_objects(prefix, after)
        for position, info in enumerate(objects):
            if strikes(f"list {info.key}"):
                folder = info.key.rpartition("/")[0]
                others = tuple(other for other in objects if other.key.rpartition("/")[0] != folder)
                return others if fault == "missing" else objects[:position]
        return objects

    patch.setattr(store, "get", faulty_get)
    patch.setattr(store, "list", faulty_list)
    return hits

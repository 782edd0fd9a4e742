"""Remembers the transactional ids that a client has used, so that their next transaction needs no new producer id."""

from __future__ import annotations

from collections import OrderedDict
from itertools import count

from raftmq.client.net.router import Router
from raftmq.client.transactions.manager import TransactionManager
from raftmq.core.records.batch import generated_id

IDS_MAX = 1_000
"""Beyond this many, the ids that were used least recently are forgotten. Their next use begins like a new process's."""


class KnownIds:
    def __init__(self, router: Router) -> None:
        self._router = router
        self._managers: OrderedDict[str, TransactionManager] = OrderedDict()
        """In the order of their last use."""
        self._pool_prefix = ""

    def manager(self, name: str) -> TransactionManager:
        """Return the manager of the id `name`. Any thread may call this."""
        if (manager := self._managers.get(name)) is None:
            manager = self._managers.setdefault(name, TransactionManager(name, self._router, self._note_use))
        return manager

    def free_manager(self) -> TransactionManager:
        """Return the manager of one of this client's own ids that no transaction uses or waits for."""
        self._pool_prefix = self._pool_prefix or generated_id(f"{self._router.policy.rng.getrandbits(96):024x}")
        managers = (self.manager(f"{self._pool_prefix}-{number}") for number in count())
        return next(manager for manager in managers if manager.is_as_good_as_new)

    async def close(self) -> None:
        for manager in list(self._managers.values()):
            await manager.close()

    async def _note_use(self, used: TransactionManager) -> None:
        self._managers[used.name] = used
        self._managers.move_to_end(used.name)
        if len(self._managers) > IDS_MAX:
            idle = (manager for manager in list(self._managers.values()) if manager.is_as_good_as_new)
            if (oldest := next(idle, None)) is not None:
                await self._managers.pop(oldest.name).close()

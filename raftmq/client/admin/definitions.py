"""Applies a definitions file to a cluster, as part of ``client.admin``."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from raftmq.client.admin.rpc_caller import RpcCaller
from raftmq.client.net.router import AdminApiBase
from raftmq.errors import PreconditionFailed


@dataclass(frozen=True, slots=True)
class AppliedDefinition:
    """What applying a definitions file has done to one resource."""

    resource: str
    """Its kind and name, such as "topic orders"."""
    state: str
    """One of "unchanged", "created", "updated" and "different". A dry run has "missing" instead of "created", and
    "outdated" instead of "updated"."""
    detail: str
    """The changes or the differences, for people."""


class DefinitionAdmin(AdminApiBase):
    """Applies definitions files."""

    async def apply_definitions(
        self, definitions: Sequence[Any], *, update: bool = False, allow_deletion: bool = False, dry_run: bool = False
    ) -> list[AppliedDefinition]:
        """Create what the cluster lacks of `definitions`, which ``raftmq.definitions_file`` reads from a file.

        With `update`, also change the resources that differ. A change that would delete existing messages needs
        `allow_deletion`. One failure does not stop the other resources, and its error is raised at the end. With
        `update`, a difference that remains raises PreconditionFailed, except in a dry run.
        """
        from raftmq.definitions.apply import ResourceState, apply_resources, raise_first_error

        results = await apply_resources(
            RpcCaller(self._router).call,
            definitions,
            dry_run=dry_run,
            update=update,
            may_delete_messages=lambda _: allow_deletion,
        )
        raise_first_error(results)
        for result in results if update and not dry_run else ():
            if result.state is ResourceState.DIFFERENT:
                raise PreconditionFailed(f"{result.resource.title}: {result.detail}", field="definitions")
        return [AppliedDefinition(result.resource.title, result.state.value, result.detail) for result in results]

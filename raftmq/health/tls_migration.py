"""Reports the progress of a migration to TLS and ACLs, and the next step. This module does no I/O.

    open ──> every node accepts TLS and plain text ──> every node accepts only TLS, and enforces permissions

A cluster may also stay without permissions. The report then says what they would deny.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping

from raftmq.common.frozen_dataclass import frozen
from raftmq.health.types import MissingRule, NodeView

HOSTS_NAMED = 5
COMMANDS_SHOWN = 10
_BOTH = "'allow_plain_text: true' under 'tls'"


@frozen
class MigrationProgress:
    state: str
    next: str
    back: str = ""
    """The step to take instead of `next` when the cluster is being switched back to plain text."""
    commands: tuple[str, ...] = ()
    """The commands that carry out `next`."""

    def __str__(self) -> str:
        back = f". To revert: {self.back}" if self.back else ""
        return with_commands(f"{self.state}. Next: {self.next}{back}", self.commands)


def progress(views: Mapping[int, NodeView]) -> MigrationProgress | None:
    """Describe the migration, or return None if all responding nodes are in the same stable state."""
    both = {node for node, view in views.items() if view.accepts_both}
    plain = {node for node, view in views.items() if view.certificate_expires is None} - both
    secured = views.keys() - both - plain
    if plain and secured:
        state = f"{_format_nodes(plain)} without TLS and {_format_nodes(secured)} with TLS only cannot communicate"
        return MigrationProgress(state, f"restart them one at a time with {_BOTH}")
    if plain and both:
        state = f"enabling TLS, step 1 of 2: both TLS and plain text are accepted by {_format_nodes(both)}"
        return MigrationProgress(
            state, _format_restart_step(plain, f"with {_BOTH}"), _format_restart_step(both, "without 'tls'")
        )
    if both and not secured:
        return _remaining_migration_steps(views)
    enforcing = {node for node in secured if views[node].enforces_permissions}
    closed = enforcing or secured
    if plain or closed == views.keys():
        return None
    if both:
        how = "without 'allow_plain_text'" + " and with 'permissions'" * bool(enforcing)
        back = f"with {_BOTH}" + ", and without 'permissions'" * bool(enforcing)
        state = f"enabling TLS, step 2 of 2: TLS is required by {_format_nodes(closed)}"
        return MigrationProgress(
            state, _format_restart_step(views.keys() - closed, how), _format_restart_step(closed, back)
        )
    state = f"permissions are enforced only by {_format_nodes(closed)}"
    return MigrationProgress(
        state,
        _format_restart_step(views.keys() - closed, "with 'permissions'"),
        _format_restart_step(closed, "without them"),
    )


def _remaining_migration_steps(views: Mapping[int, NodeView]) -> MigrationProgress:
    """Describe what is left to do before plain text can be turned off, once all nodes accept both TLS and plain
    text.
    """
    state = "enabling TLS, step 1 of 2 is done: all nodes accept TLS and plain text"
    if todo := "; ".join(steps_before_acls(views)):
        return MigrationProgress(state, todo, commands=commands(missing_acl_rules(views)))
    closing = "restart the nodes one at a time without 'allow_plain_text' and with 'permissions'"
    return MigrationProgress(
        state,
        f"no recently seen client would be rejected. Once all your clients have connected, {closing}",
        "restart them without 'tls'",
    )


def steps_before_acls(views: Mapping[int, NodeView]) -> Iterator[str]:
    """Yield the remaining steps before ACLs can be enforced: the certificates, logins and rules that clients lack.

    `commands` generates the commands that add the rules.
    """
    plain = {host for view in views.values() for host in view.plain_text_clients}
    if plain:
        yield f"certificates for the clients that used plain text within the last hour, from {_format_hosts(plain)}"
    if nameless := {host for view in views.values() for host in view.nameless_clients} - plain:
        yield f"a certificate or a login for the unauthenticated clients, from {_format_hosts(nameless)}"
    if missing_acl_rules(views):
        yield "ACLs for the requests that 'permissions' would deny"


def missing_acl_rules(views: Mapping[int, NodeView]) -> list[MissingRule]:
    """Return the ACL rules that clients would need if ACLs were enforced, as one rule per user and resource."""
    operations_by_rule: dict[tuple[str, str, str], dict[str, None]] = {}
    for rule in (rule for view in views.values() for rule in view.missing_rules):
        operations_by_rule.setdefault((rule.user, rule.resource, rule.name), {}).update(dict.fromkeys(rule.allow))
    return [MissingRule(*key, tuple(allow)) for key, allow in sorted(operations_by_rule.items())]


def commands(rules: Iterable[MissingRule]) -> tuple[str, ...]:
    """Return the shell commands that add `rules`."""
    options: dict[tuple[str, tuple[str, ...]], list[str]] = {}
    for rule in rules:
        name = "" if rule.resource == "cluster" else f" {shlex.quote(rule.name)}"
        options.setdefault((rule.user, rule.allow), []).append(f"--{rule.resource}{name}")
    return tuple(
        f"raftmq acl allow {shlex.quote(user)} {','.join(allow)} {' '.join(names)}"
        for (user, allow), names in options.items()
    )


def with_commands(text: str, lines: Collection[str]) -> str:
    """Return `text`, followed by the first `COMMANDS_SHOWN` of `lines`."""
    shown = [*lines][:COMMANDS_SHOWN]
    if len(lines) > len(shown):
        shown.append(f"and {len(lines) - len(shown)} more: 'raftmq cluster status --json' has all missing rules")
    return "\n  ".join([text + ":" * bool(shown), *shown])


def _format_restart_step(nodes: Collection[int], how: str) -> str:
    return f"restart {_format_nodes(nodes)}{', one at a time,' * (len(nodes) > 1)} {how}"


def _format_hosts(hosts: Collection[str]) -> str:
    more = len(hosts) - HOSTS_NAMED
    return ", ".join(sorted(hosts)[:HOSTS_NAMED]) + (f" and {more} more" if more > 0 else "")


def _format_nodes(nodes: Collection[int]) -> str:
    return f"node{'' if len(nodes) == 1 else 's'} {', '.join(map(str, sorted(nodes)))}"

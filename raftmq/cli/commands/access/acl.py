"""``raftmq acl`` manages access control lists (ACLs)."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from typing import Annotated

import typer

from raftmq.cli import output
from raftmq.cli.command_runner import JsonOption, Target, client_command
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.client.admin.access_rules import OPERATIONS, AccessRule, AccessRules, from_rule
from raftmq.common.auth.roles import Role, rules_of
from raftmq.common.virtual_hosts import stored_acl_name

app = typer.Typer(help="Manage access control lists (ACLs).", no_args_is_help=True)

EVERYTHING = "all"
UserArgument = Annotated[
    str,
    typer.Argument(
        metavar="USER", help="A user name or a certificate's common name. Use '*' for all users.", show_default=False
    ),
]
OperationsArgument = Annotated[
    str,
    typer.Argument(
        metavar="OPERATION[,...]",
        help=f"Comma-separated operations: {', '.join(OPERATIONS)}, or {EVERYTHING}.",
        show_default=False,
    ),
]


@dataclass(frozen=True)
class ResourceNameOptions:
    """These options name the topics, groups and exchanges that an ACL applies to."""

    topic: Annotated[
        list[str] | None,
        typer.Option("--topic", metavar="NAME", help="A topic name, or a prefix such as 'orders.*'. Can be repeated."),
    ] = None
    group: Annotated[
        list[str] | None,
        typer.Option(
            "--group",
            metavar="NAME",
            help="The name of a consumer group or work queue (queue group), or a prefix such as 'billing.*'. Can be "
            "repeated.",
        ),
    ] = None
    exchange: Annotated[
        list[str] | None,
        typer.Option(
            "--exchange", metavar="NAME", help="An exchange name, or a prefix such as 'events.*'. Can be repeated."
        ),
    ] = None


@dataclass(frozen=True)
class ResourceOptions(ResourceNameOptions):
    """These options name the resources of an ACL, which may include the cluster itself."""

    binding: Annotated[
        list[str] | None,
        typer.Option(
            "--binding",
            metavar="NAME",
            help="A queue or exchange name, or a prefix, whose bindings the ACL controls. 'read' allows using it as "
            "the source of a binding, and 'write' as the destination. Can be repeated.",
        ),
    ] = None
    cluster: Annotated[
        bool,
        typer.Option(
            "--cluster",
            help="Select the cluster itself as the resource. 'describe' and 'alter' control access to nodes and "
            "quotas. 'write' controls access to users, ACLs and backups.",
        ),
    ] = False

    def selected_resources(self) -> list[tuple[str, str]]:
        """Return (resource type, stored name) for every resource given. Raises typer.BadParameter if there is none."""
        names = {"topic": self.topic, "group": self.group, "exchange": self.exchange, "binding": self.binding}
        resources = [
            (resource, name if resource == "group" else stored_acl_name(name))
            for resource, given in names.items()
            for name in given or ()
        ]
        resources += [("cluster", "*")] if self.cluster else []
        if not resources:
            raise typer.BadParameter("specify a resource: --topic, --group, --exchange, --binding or --cluster")
        return resources


@app.command()
@client_command
async def allow(
    target: Target,
    user: UserArgument,
    operations: OperationsArgument,
    resources: ResourceOptions,
    as_json: JsonOption = False,
) -> None:
    """Allow a user to perform operations, in addition to the user's existing permissions.

    \b
    raftmq acl allow billing read,write --topic 'invoices.*'
    raftmq acl allow billing read --group billing
    """
    words = _parse_operations(operations)
    await _add_rules(
        target, [AccessRule(user, *of, allow=words) for of in resources.selected_resources()], as_json=as_json
    )


@app.command()
@client_command
async def deny(
    target: Target,
    user: UserArgument,
    operations: OperationsArgument,
    resources: ResourceOptions,
    as_json: JsonOption = False,
) -> None:
    """Deny operations to a user, even if other ACLs allow them. Nothing can be denied to the administrators in
    cluster.yml."""
    words = _parse_operations(operations)
    rules = [AccessRule(user, *of, deny=words) for of in resources.selected_resources()]
    async with target.client() as client:
        if user in (await client.admin.list_rules(user)).administrators:
            raise typer.BadParameter(
                f"ACLs do not apply to {user}: first remove the name from 'permissions.administrators' in cluster.yml",
                param_hint="USER",
            )
        _show_rules(await client.admin.add_rules(rules), as_json=as_json)


@app.command()
@client_command
async def grant(
    target: Target,
    user: UserArgument,
    role: Annotated[
        Role,
        typer.Argument(
            help="The role to grant. A producer needs --topic or --exchange, and a consumer needs --topic or --group.",
            show_default=False,
        ),
    ],
    names: ResourceNameOptions,
    as_json: JsonOption = False,
) -> None:
    """Grant a role by adding the ACLs that it needs. They appear in 'acl list' like any others.

    \b
    raftmq acl grant shop producer --topic orders
    raftmq acl grant billing consumer --topic orders --group billing
    raftmq acl grant prometheus monitoring
    """
    topics, exchanges = ([stored_acl_name(name) for name in given or ()] for given in (names.topic, names.exchange))
    try:
        rules = rules_of(role, user, topics, names.group or (), exchanges)
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None
    await _add_rules(target, [from_rule(rule) for rule in rules], as_json=as_json)


@app.command()
@client_command
async def revoke(
    target: Target,
    user: UserArgument,
    operations: OperationsArgument = EVERYTHING,
    *,
    resources: ResourceOptions,
    denied: Annotated[bool, typer.Option("--denied", help="Remove deny rules instead of allow rules.")] = False,
    every: Annotated[
        bool, typer.Option("--all", help="Remove all allow rules of the user, or with --denied all deny rules.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Remove permissions that 'allow' or 'grant' added, for exactly the given names.

    Long polls and streams that are no longer allowed are ended. The command fails if the user still has that access
    afterwards, such as through a wider pattern, the rules for all users, or as an administrator.

    \b
    raftmq acl revoke billing write --topic 'invoices.*'
    raftmq acl revoke billing --all
    """
    words = _parse_operations(operations)
    if every and (resources != ResourceOptions() or operations != EVERYTHING):
        raise typer.BadParameter(
            "cannot be combined with operations or resources: it covers all of them", param_hint="--all"
        )
    if every:
        await _revoke_all(target, user, denied=denied, as_json=as_json)
        return
    allowed, forbidden = ((), words) if denied else (words, ())
    rules = [AccessRule(user, *of, allowed, forbidden) for of in resources.selected_resources()]
    async with target.client() as client:
        left = await client.admin.remove_rules(rules)
        listed = replace(await client.admin.list_rules(user), are_enforced=True)
    _show_rules(left, as_json=as_json, nothing=f"{user} has no ACLs for exactly these names")
    for rule in rules:
        if kept := [word for word in rule.allow if listed.allows(user, word, rule.resource, rule.name)]:
            raise CommandError(
                f"{user} still has {', '.join(kept)} on {rule.resource} {rule.name}".rstrip(),
                hint=f"'raftmq acl list {shlex.quote(user)}' shows the rules, and 'raftmq acl deny' overrides them",
            )


async def _revoke_all(target: Target, user: str, *, denied: bool, as_json: bool) -> None:
    async with target.client() as client:
        listed = await client.admin.list_rules(user)
        own = [rule for rule in listed.rules if rule.user == user]
        allowing = [replace(rule, deny=()) for rule in own if rule.allow]
        denying = [replace(rule, allow=()) for rule in own if rule.deny]
        removed, left = (denying, allowing) if denied else (allowing, denying)
        if removed:
            await client.admin.remove_rules(removed)
        elif not own:
            names = {rule.user for rule in (await client.admin.list_rules()).rules}
            if similar := next((name for name in sorted(names) if name.casefold() == user.casefold()), None):
                raise CommandError(f"{user} has no ACLs", hint=f"did you mean {similar}?", code=ExitCode.REFUSED)
    _show_rules(left, as_json=as_json, nothing=f"{user} no longer has any ACLs" if own else f"{user} had no ACLs")
    if not denied:
        _check_has_no_access(user, listed)


def _check_has_no_access(user: str, listed: AccessRules) -> None:
    """Raise CommandError if `user` has access without any allow rule of their own."""
    if user in listed.administrators:
        raise CommandError(
            f"{user} still has full access, as an administrator",
            hint="remove the name from 'permissions.administrators' in cluster.yml, and restart the nodes",
        )
    listed = replace(listed, are_enforced=True)
    shared = [rule for rule in listed.rules if rule.user != user]
    if resources := dict.fromkeys(
        rule.resource
        for rule in shared
        if any(listed.allows(user, word, rule.resource, rule.name) for word in rule.allow)
    ):
        options = " ".join(f"--{name}" + " '*'" * (name != "cluster") for name in resources)
        raise CommandError(
            f"the allow rules of {user} were removed, but the rules for all users still give {user} access",
            hint=f"to end that too, run: raftmq acl deny {shlex.quote(user)} all {options}",
        )


@app.command()
@client_command
async def disable(target: Target, as_json: JsonOption = False) -> None:
    """Let nodes start without the 'permissions' section, and so give every client full access.

    Once all nodes have run with that section, a node that lacks it refuses to start. After this command, remove the
    section and restart the nodes. Each enforces ACLs until then, and the rules are kept.
    """
    async with target.client() as client:
        await client.admin.disable_acls()
    if as_json:
        output.show_json({"are_required": False})
    else:
        output.print_text("nodes may now start without 'permissions': remove it from cluster.yml, and restart them")


@app.command("list")
@client_command
async def list_rules(
    target: Target,
    user: Annotated[str, typer.Argument(metavar="USER", help="Show only the ACLs that apply to this user.")] = "",
    as_json: JsonOption = False,
) -> None:
    """List ACLs, starting with those that apply to all users ('*')."""
    async with target.lookup_client() as client:
        access_rules = await client.admin.list_rules(user)
    if as_json:
        output.show_json(asdict(access_rules))
        return
    _print_enforcement_notice(access_rules)
    _show_rules(access_rules.rules, as_json=False)


@app.command()
@client_command
async def check(
    target: Target,
    user: UserArgument,
    operation: Annotated[
        str,
        typer.Argument(
            metavar="OPERATION", help=f"The operation to check: {', '.join(OPERATIONS)}.", show_default=False
        ),
    ],
    resources: ResourceOptions,
    as_json: JsonOption = False,
) -> None:
    """Check whether a user is allowed to perform operations. Exits with code 1 if any of them is denied."""
    named = resources.selected_resources()
    words = _parse_operations(operation)
    async with target.lookup_client() as client:
        access_rules = await client.admin.list_rules(user)
    answers = [
        {"operation": word, "resource": of[0], "name": of[1], "allowed": access_rules.allows(user, word, *of)}
        for of in named
        for word in words
    ]
    if as_json:
        output.show_json(answers)
    else:
        _print_enforcement_notice(access_rules)
        rows = [(a["operation"], a["resource"], a["name"], "yes" if a["allowed"] else "no") for a in answers]
        output.show(output.table("", ("operation", "resource", "name", "allowed"), rows))
    if not all(answer["allowed"] for answer in answers):
        raise typer.Exit(ExitCode.FAILED)


def _parse_operations(text: str) -> tuple[str, ...]:
    words = tuple(word.strip() for word in text.split(","))
    if words == (EVERYTHING,):
        return OPERATIONS
    if unknown := [word for word in words if word not in OPERATIONS]:
        raise typer.BadParameter(
            f"{unknown[0]!r} is not one of {', '.join(OPERATIONS)}, {EVERYTHING}", param_hint="OPERATION"
        )
    return words


async def _add_rules(target: Target, rules: Sequence[AccessRule], *, as_json: bool) -> None:
    async with target.client() as client:
        _show_rules(await client.admin.add_rules(rules), as_json=as_json)


def _print_enforcement_notice(access_rules: AccessRules) -> None:
    if not access_rules.are_enforced:
        output.print_notice(
            "every client that can connect has full access, because cluster.yml has no 'permissions' section"
        )
    elif access_rules.administrators:
        output.print_notice(
            f"administrators in cluster.yml, with full access: {', '.join(access_rules.administrators)}"
        )


def _show_rules(rules: Sequence[AccessRule], *, as_json: bool, nothing: str = "no rules") -> None:
    def row(rule: AccessRule) -> tuple[str, ...]:
        return rule.user, rule.resource, rule.name, ", ".join(rule.allow) or "-", ", ".join(rule.deny) or "-"

    output.show_list(rules, ("user", "resource", "name", "allow", "deny"), row, as_json=as_json, nothing=nothing)

"""``raftmq acl``: the commands for rules of what users may do."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Annotated

import typer

from raftmq.cli import output
from raftmq.cli.exits import ExitCode
from raftmq.cli.runtime import JsonOption, Target, client_command
from raftmq.client.access_rules import OPERATIONS, AccessRule, AccessRules, from_rule
from raftmq.common.auth.roles import Role, rules_of

app = typer.Typer(help="What users may do: allow, deny, revoke, grant, list, check.", no_args_is_help=True)

EVERYTHING = "all"
UserArgument = Annotated[
    str,
    typer.Argument(metavar="USER", help="A user, or a certificate's common name; '*': all users.", show_default=False),
]
OperationsArgument = Annotated[
    str,
    typer.Argument(metavar="OPERATION[,...]", help=f"{', '.join(OPERATIONS)}, or {EVERYTHING}.", show_default=False),
]


@dataclass(frozen=True)
class Names:
    """The options that say with what a user may do something."""

    topic: Annotated[
        list[str] | None,
        typer.Option(
            "--topic", metavar="NAME", help="A topic, or a prefix like 'orders.*'; more than one may be given."
        ),
    ] = None
    group: Annotated[
        list[str] | None, typer.Option("--group", metavar="NAME", help="A consumer group or queue group, or a prefix.")
    ] = None
    exchange: Annotated[
        list[str] | None, typer.Option("--exchange", metavar="NAME", help="An exchange, or a prefix.")
    ] = None


@dataclass(frozen=True)
class Resources(Names):
    cluster: Annotated[
        bool, typer.Option("--cluster", help="Nodes and quotas (describe, alter); users, rules and backups (write).")
    ] = False

    def named(self) -> list[tuple[str, str]]:
        """(resource, name) of all that was named. Raises typer.BadParameter if nothing was."""
        names = {"topic": self.topic, "group": self.group, "exchange": self.exchange}
        found = [(resource, name) for resource, given in names.items() for name in given or ()]
        found += [("cluster", "*")] if self.cluster else []
        if not found:
            raise typer.BadParameter("say with what: --topic, --group, --exchange or --cluster")
        return found


@app.command()
@client_command
async def allow(
    target: Target,
    user: UserArgument,
    operations: OperationsArgument,
    resources: Resources,
    as_json: JsonOption = False,
) -> None:
    """Let a user do something, besides what the user may do already.

    \b
    raftmq acl allow billing read,write --topic 'invoices.*'
    raftmq acl allow billing read --group billing
    """
    words = _operations(operations)
    await _add(target, [AccessRule(user, *of, allow=words) for of in resources.named()], as_json=as_json)


@app.command()
@client_command
async def deny(
    target: Target,
    user: UserArgument,
    operations: OperationsArgument,
    resources: Resources,
    as_json: JsonOption = False,
) -> None:
    """Forbid something, whatever other rules allow. Administrators of cluster.yml may do it all the same."""
    words = _operations(operations)
    await _add(target, [AccessRule(user, *of, deny=words) for of in resources.named()], as_json=as_json)


@app.command()
@client_command
async def grant(
    target: Target,
    user: UserArgument,
    role: Annotated[
        Role,
        typer.Argument(help="Producers need --topic or --exchange, consumers --topic or --group.", show_default=False),
    ],
    names: Names,
    as_json: JsonOption = False,
) -> None:
    """Allow all that a role needs: ready-made rules, which 'acl list' shows like others.

    \b
    raftmq acl grant shop producer --topic orders
    raftmq acl grant billing consumer --topic orders --group billing
    raftmq acl grant prometheus monitoring
    """
    try:
        rules = rules_of(role, user, names.topic or (), names.group or (), names.exchange or ())
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None
    await _add(target, [from_rule(rule) for rule in rules], as_json=as_json)


@app.command()
@client_command
async def revoke(
    target: Target,
    user: UserArgument,
    operations: OperationsArgument = EVERYTHING,
    *,
    resources: Resources,
    denied: Annotated[bool, typer.Option("--denied", help="Take back what 'deny' said instead.")] = False,
    every: Annotated[bool, typer.Option("--all", help="All rules of this user.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Take back what 'allow' or 'grant' said, for exactly these names. Calls and streams that wait for records end.

    \b
    raftmq acl revoke billing write --topic 'invoices.*'
    raftmq acl revoke billing --all
    """
    words = _operations(operations)
    if every and (resources != Resources() or operations != EVERYTHING):
        raise typer.BadParameter("stands alone: it takes back everything", param_hint="--all")
    allowed, forbidden = ((), words) if denied else (words, ())
    rules = [] if every else [AccessRule(user, *of, allowed, forbidden) for of in resources.named()]
    async with target.client() as client:
        if every:
            rules = [rule for rule in (await client.admin.list_rules(user)).rules if rule.user == user]
        left = await client.admin.remove_rules(rules) if rules else ()
    _show(left, as_json=as_json, nothing=f"{user} has no rules for these names any more")


@app.command("list")
@client_command
async def list_rules(
    target: Target,
    user: Annotated[str, typer.Argument(metavar="USER", help="Only rules that are about this user.")] = "",
    as_json: JsonOption = False,
) -> None:
    """List the rules, those for all users ('*') first."""
    async with target.look_up() as client:
        found = await client.admin.list_rules(user)
    if as_json:
        output.show_json(asdict(found))
        return
    _explain(found)
    _show(found.rules, as_json=False)


@app.command()
@client_command
async def check(
    target: Target,
    user: UserArgument,
    operation: Annotated[
        str, typer.Argument(metavar="OPERATION", help=", ".join(OPERATIONS) + ".", show_default=False)
    ],
    resources: Resources,
    as_json: JsonOption = False,
) -> None:
    """Say whether a user may do something now. Ends with 1 if any of it is not allowed."""
    named, words = resources.named(), _operations(operation)
    async with target.look_up() as client:
        found = await client.admin.list_rules(user)
    answers = [
        {"operation": word, "resource": of[0], "name": of[1], "allowed": found.allows(user, word, *of)}
        for of in named
        for word in words
    ]
    if as_json:
        output.show_json(answers)
    else:
        _explain(found)
        rows = [(a["operation"], a["resource"], a["name"], "yes" if a["allowed"] else "no") for a in answers]
        output.show(output.table("", ("operation", "resource", "name", "allowed"), rows))
    if not all(answer["allowed"] for answer in answers):
        raise typer.Exit(ExitCode.FAILED)


def _operations(text: str) -> tuple[str, ...]:
    words = tuple(word.strip() for word in text.split(","))
    if words == (EVERYTHING,):
        return OPERATIONS
    if unknown := [word for word in words if word not in OPERATIONS]:
        raise typer.BadParameter(
            f"{unknown[0]!r} is none of {', '.join(OPERATIONS)}, {EVERYTHING}", param_hint="OPERATION"
        )
    return words


async def _add(target: Target, rules: Sequence[AccessRule], *, as_json: bool) -> None:
    async with target.client() as client:
        _show(await client.admin.add_rules(rules), as_json=as_json)


def _explain(found: AccessRules) -> None:
    if not found.are_enforced:
        output.notice("every client that can connect may do everything: cluster.yml has no section 'permissions'")
    elif found.administrators:
        output.notice(f"may do everything, by cluster.yml: {', '.join(found.administrators)}")


def _show(rules: Sequence[AccessRule], *, as_json: bool, nothing: str = "no rules") -> None:
    def row(rule: AccessRule) -> tuple[str, ...]:
        return rule.user, rule.resource, rule.name, ", ".join(rule.allow) or "-", ", ".join(rule.deny) or "-"

    output.show_list(rules, ("user", "resource", "name", "allow", "deny"), row, as_json=as_json, nothing=nothing)

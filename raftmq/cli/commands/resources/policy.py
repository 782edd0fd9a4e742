"""``raftmq policy`` manages policies, which give settings to all queues or exchanges that match a pattern."""

from __future__ import annotations

import json
from typing import Annotated

import typer

from raftmq.cli import output
from raftmq.cli.command_runner import JsonOption, Target, Work, YesOption, client_command
from raftmq.cli.removal_prompts import confirm_if_removes
from raftmq.client.admin.policies import PolicyDescription

app = typer.Typer(
    help="Manage policies, which apply settings to all queues and exchanges whose names match a pattern.",
    no_args_is_help=True,
)

NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="The name of the policy.", show_default=False)]
VhostOption = Annotated[str, typer.Option(help="The virtual host of the policy.")]
OperatorOption = Annotated[
    bool,
    typer.Option(
        "--operator", help="Use an operator policy. As in RabbitMQ, it applies on top of a queue's regular policy."
    ),
]


@app.command("set")
@client_command
def set_policy(
    target: Target,
    name: NameArgument,
    pattern: Annotated[
        str,
        typer.Argument(
            metavar="PATTERN",
            help="A regular expression that selects queues or exchanges. It can match any part of their names.",
            show_default=False,
        ),
    ],
    definition: Annotated[
        str,
        typer.Argument(
            metavar="DEFINITION",
            help="""The policy's settings as a JSON object, such as '{"max-length": 1000}'.""",
            show_default=False,
        ),
    ],
    apply_to: Annotated[
        str, typer.Option(help="What the policy applies to: all, queues, classic_queues, quorum_queues or exchanges.")
    ] = "all",
    priority: Annotated[
        int, typer.Option(help="The policy's priority. Only the matching policy with the highest priority applies.")
    ] = 0,
    vhost: VhostOption = "/",
    operator: OperatorOption = False,
    yes: YesOption = False,
) -> Work:
    """Create or replace a policy for existing and future queues and exchanges.

    The keys of the definition are message-ttl, expires, max-length, max-length-bytes, overflow, delivery-limit,
    dead-letter-exchange, dead-letter-routing-key, consumer-timeout, alert-after and alternate-exchange. If a new limit
    deletes existing messages, the command counts them and asks, unless --yes is given.
    """
    try:
        keys = json.loads(definition)
    except ValueError, RecursionError:
        keys = None
    if not isinstance(keys, dict):
        raise typer.BadParameter("""must be a JSON object, such as '{"max-length": 1000}'""", param_hint="DEFINITION")
    if not yes:
        policy = {"vhost": vhost, "name": name, "pattern": pattern, "definition": json.dumps(keys)}
        change = {"policy": policy | {"apply_to": apply_to, "priority": priority, "is_operator": operator}}
        confirm_if_removes(target, lambda client: client.plans.make(set_policy=change))

    async def work() -> None:
        async with target.client() as client:
            await client.policies.set(
                name, pattern, keys, vhost=vhost, apply_to=apply_to, priority=priority, operator=operator
            )
        output.print_text(f"set policy {name}")

    return work()


@app.command("list")
@client_command
async def list_policies(
    target: Target,
    vhost: Annotated[str, typer.Option(help="List only the policies of this virtual host.", show_default=False)] = "",
    as_json: JsonOption = False,
) -> None:
    """List policies, with the highest priority first."""
    async with target.lookup_client() as client:
        policies = await client.policies.list(vhost)

    def row(policy: PolicyDescription) -> tuple[str, ...]:
        name = f"{policy.name} (operator)" if policy.operator else policy.name
        definition = json.dumps(policy.definition, ensure_ascii=False)
        return policy.vhost, name, policy.pattern, policy.apply_to, str(policy.priority), definition

    columns = ("virtual host", "name", "pattern", "applies to", "#priority", "definition")
    output.show_list(policies, columns, row, as_json=as_json, nothing="no policies")


@app.command()
@client_command
def delete(
    target: Target,
    name: NameArgument,
    vhost: VhostOption = "/",
    operator: OperatorOption = False,
    yes: YesOption = False,
) -> Work:
    """Delete a policy. Its queues and exchanges get the next matching policy, or their own settings.

    If that deletes existing messages, the command counts them and asks, unless --yes is given.
    """
    if not yes:
        change = {"vhost": vhost, "name": name, "is_operator": operator}
        confirm_if_removes(target, lambda client: client.plans.make(delete_policy=change))

    async def work() -> None:
        async with target.client() as client:
            await client.policies.delete(name, vhost=vhost, operator=operator)
        output.print_text(f"deleted policy {name}")

    return work()

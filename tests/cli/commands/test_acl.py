"""``raftmq acl``: rules as a script sees them, with real nodes that do not enforce them."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial

import pytest

from raftmq.client.admin.access_rules import AccessRule, AccessRules
from tests.cli.conftest import Command, against
from tests.integration.clusters import Spare

pytestmark = pytest.mark.extended

OK = 0
FAILED = 1
USAGE = 2
REFUSED = 4


@pytest.fixture
async def command(spare: Spare, raftmq_command: Command) -> AsyncIterator[Command]:
    """Runs ``raftmq acl`` against real nodes."""
    async with spare.lent() as cluster:
        run = partial(against(cluster.bootstrap.split(",")[0], raftmq_command), "acl")
        yield run
        assert (await run("revoke", "billing", "--all")).code == OK


async def listed(command: Command) -> list[tuple[str, list[str], list[str]]]:
    document = (await command("list", "billing", "--json")).document
    return [(f"{rule['resource']} {rule['name']}", rule["allow"], rule["deny"]) for rule in document["rules"]]


@pytest.mark.integration
async def test_acl_commands_allow_deny_grant_and_revoke_rules(command: Command) -> None:
    assert (await command("allow", "billing", "write,read", "--topic", "invoices.*", "--topic", "orders")).code == OK
    denied = await command("deny", "billing", "write", "--topic", "orders", "--json")
    orders = {"user": "billing", "resource": "topic", "name": "orders", "allow": ["read", "write"], "deny": ["write"]}
    assert denied.document == [orders]
    assert await listed(command) == [
        ("topic invoices.*", ["read", "write"], []),
        ("topic orders", ["read", "write"], ["write"]),
    ]
    assert (await command("revoke", "billing", "write", "--topic", "orders", "--denied")).code == OK
    assert (await command("revoke", "billing", "--topic", "invoices.*")).code == OK
    assert await listed(command) == [("topic orders", ["read", "write"], [])]
    assert (await command("grant", "billing", "consumer", "--topic", "orders", "--group", "g")).code == OK
    assert await listed(command) == [("topic orders", ["read", "write"], []), ("group g", ["read"], [])]
    table = await command("list")
    assert "every client that can connect has full access" in table.err
    assert "read, write" in table.out
    checked = await command("check", "billing", "delete", "--topic", "orders", "--json")
    assert (checked.code, checked.document[0]["allowed"]) == (OK, True), "nothing is enforced here"
    many = [part for number in range(1_001) for part in ("--topic", f"t{number}")]  # more than one request takes
    assert (await command("allow", "billing", "read", *many)).code == OK
    assert len(await listed(command)) == 1_003


async def test_invalid_acl_arguments_are_usage_errors(raftmq_command: Command) -> None:
    for arguments, reason in (
        (("allow", "billing", "reed", "--topic", "a"), "'reed' is not one of read, write"),
        (("allow", "billing", "read"), "--topic, --group, --exchange, --binding or --cluster"),
        (("grant", "billing", "producer"), "the role producer needs names: topics or exchanges"),
        (("grant", "billing", "producer", "--group", "g"), "the role producer does not apply to groups"),
        (("grant", "billing", "monitoring", "--topic", "a"), "it takes no names"),
        (("revoke", "billing", "--all", "--cluster"), "cannot be combined"),
    ):
        ended = await raftmq_command("acl", *arguments, COLUMNS="200")
        assert (ended.code, reason in " ".join(ended.err.split())) == (USAGE, True), ended.err


def test_client_side_acl_check_honors_wildcard_rules_and_allows_administrators() -> None:
    rules = (AccessRule("billing", "topic", "a*", ["read"]), AccessRule("*", "cluster", "*", ["describe"]))
    found = AccessRules(rules, are_enforced=True, administrators=("admin",))
    assert found.allows("billing", "read", "topic", "ab")
    assert found.allows("billing", "describe", "topic", "ab")
    assert not found.allows("billing", "write", "topic", "ab")
    assert found.allows("billing", "describe", "cluster")
    assert not found.allows("billing", "alter", "cluster")
    assert found.allows("admin", "alter", "cluster")


async def test_revoking_everything_or_deleting_a_user_keeps_denials(client_command: Command) -> None:
    async def rules() -> list[tuple[str, list[str], list[str]]]:
        return await listed(partial(client_command, "acl"))

    await client_command("acl", "allow", "billing", "read", "--topic", "orders", "--group", "g")
    await client_command("acl", "deny", "billing", "write", "--topic", "orders")
    assert (await client_command("acl", "revoke", "billing", "--all")).code == OK
    assert await rules() == [("topic orders", [], ["write"])]

    await client_command("acl", "allow", "billing", "read", "--exchange", "events")
    assert (await client_command("user", "delete", "billing")).code == OK, "the user has only a certificate"
    assert await rules() == [("topic orders", [], ["write"])]
    assert (await client_command("acl", "revoke", "billing", "--all", "--denied")).code == OK
    assert await rules() == []


async def test_revoking_everything_fails_while_rules_for_all_users_give_access(client_command: Command) -> None:
    await client_command("acl", "allow", "*", "write", "--exchange", "public.*")
    result = await client_command("acl", "revoke", "intern", "--all")
    assert result.code == FAILED
    assert "raftmq acl deny intern all --exchange '*'" in " ".join(result.err.split())
    assert (await client_command("user", "delete", "*")).code == REFUSED
    await client_command("acl", "deny", "intern", "all", "--exchange", "*")
    assert (await client_command("acl", "revoke", "intern", "--all")).code == OK


async def test_revoking_fails_if_it_leaves_the_access_or_the_name_is_mistyped(client_command: Command) -> None:
    await client_command("acl", "allow", "bob", "read", "--topic", "orders*")
    result = await client_command("acl", "revoke", "bob", "read", "--topic", "orders")
    assert (result.code, "bob still has read on topic orders" in result.err) == (FAILED, True)
    result = await client_command("acl", "revoke", "Bob", "--all")
    assert (result.code, "did you mean bob?" in result.err) == (REFUSED, True)
    assert (await client_command("acl", "revoke", "bob", "read", "--topic", "orders*")).code == OK


@pytest.mark.integration
async def test_acl_commands_take_names_as_amqp_clients_write_them(command: Command) -> None:
    await command("allow", "billing", "read", "--topic", "pdf:render", "--group", "a:b")
    await command("deny", "billing", "write", "--exchange", "/eu~pdf:*")
    await command("grant", "billing", "consumer", "--topic", "/~*")
    assert {name for name, _, _ in await listed(command)} == {
        "topic pdf_x3a_render", "topic ~*", "group a:b", "exchange _x2f_eu~pdf_x3a_*",
    }  # fmt: skip
    checked = await command("check", "billing", "read", "--topic", "pdf:render", "--json")
    assert checked.document[0]["name"] == "pdf_x3a_render"
    assert (await command("revoke", "billing", "--exchange", "/eu~pdf:*", "--denied")).code == OK
    assert len(await listed(command)) == 3

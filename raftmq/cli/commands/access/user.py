"""``raftmq user`` manages users, their passwords and their access keys."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from raftmq.cli import output, time_options
from raftmq.cli.command_runner import JsonOption, Target, Work, client_command
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.client.admin.access_rules import AccessKey
from raftmq.client.net.login import read_password
from raftmq.errors import InvalidArgument

app = typer.Typer(help="Manage users, passwords and access keys.", no_args_is_help=True)

UserArgument = Annotated[str, typer.Argument(metavar="USER", help="The user's name.", show_default=False)]
PasswordOption = Annotated[
    Path | None,
    typer.Option(
        "--password-file",
        metavar="FILE",
        help="Read the password from the first line of this file. By default, raftmq prompts for it or reads a "
        "line from standard input.",
    ),
]


@app.command()
@client_command
def add(
    target: Target,
    user: UserArgument,
    password_file: PasswordOption = None,
    exist_ok: Annotated[
        bool, typer.Option("--exist-ok", help="Succeed if the user already exists, and leave the password unchanged.")
    ] = False,
    as_json: JsonOption = False,
) -> Work:
    """Add a user. Use 'raftmq acl' to grant permissions."""
    password = _read_password(password_file)

    async def work() -> None:
        async with target.client() as client:
            await client.users.add(user, password, exist_ok=exist_ok)
        _print_result("there is" if exist_ok else "added", user, as_json=as_json)

    return work()


@app.command()
@client_command
def password(
    target: Target, user: UserArgument, password_file: PasswordOption = None, as_json: JsonOption = False
) -> Work:
    """Change a user's password.

    The old password stops working immediately. Applications that read their password from a file read it again.
    """
    new = _read_password(password_file)

    async def work() -> None:
        async with target.client() as client:
            await client.users.set_password(user, new)
        _print_result("changed the password of", user, as_json=as_json)

    return work()


@app.command()
@client_command
async def delete(target: Target, user: UserArgument, as_json: JsonOption = False) -> None:
    """Delete a user with their access keys and allow rules. Their applications are logged out immediately.

    Deny rules stay, because a certificate or a token can have the same name.
    """
    async with target.client() as client:
        await client.users.delete(user)
    _print_result("deleted", user, as_json=as_json)


@app.command("list")
@client_command
async def list_users(target: Target, as_json: JsonOption = False) -> None:
    """List all users. An administrator may change users and ACLs."""
    async with target.lookup_client() as client:
        roles = await client.users.roles()
    nothing = "no users: 'raftmq user add USER' adds one"
    output.show_list(
        list(roles),
        ("user", "role"),
        lambda user: (user, roles[user]),
        as_json=as_json,
        nothing=nothing,
        document=lambda user: {"user": user, "role": roles[user]},
    )


@app.command("add-key")
@client_command
async def add_key(target: Target, user: UserArgument, as_json: JsonOption = False) -> None:
    """Create an access key with which SQS and SNS clients sign requests as a user.

    The user needs no password. The secret is shown only once.
    """
    async with target.client() as client:
        key = await client.users.add_key(user)
    if as_json:
        output.show_json({**_access_key_to_json(key), "secret": key.secret})
        return
    output.print_text(f"AWS_ACCESS_KEY_ID={key.key_id}\nAWS_SECRET_ACCESS_KEY={key.secret}")
    output.print_notice(
        f"Save the secret now: it cannot be shown again. Use 'raftmq acl' to grant permissions to {user}"
    )


@app.command("keys")
@client_command
async def list_keys(
    target: Target,
    user: Annotated[
        str, typer.Argument(metavar="[USER]", help="List only the access keys of this user.", show_default=False)
    ] = "",
    as_json: JsonOption = False,
) -> None:
    """List access keys, without their secrets."""
    async with target.lookup_client() as client:
        keys = await client.users.list_keys(user)
    output.show_list(
        keys,
        ("key", "user", "made", "seed"),
        lambda key: (key.key_id, key.user, time_options.format_timestamp(key.created_ms), key.seed or "missing"),
        as_json=as_json,
        nothing="no access keys: 'raftmq user add-key USER' creates one",
        document=_access_key_to_json,
    )


@app.command("withdraw-key")
@client_command
async def withdraw_key(
    target: Target,
    key_id: Annotated[str, typer.Argument(metavar="KEY", help="The id of the access key.", show_default=False)],
    as_json: JsonOption = False,
) -> None:
    """Revoke an access key. Requests that are signed with it are rejected immediately."""
    async with target.client() as client:
        await client.users.withdraw_key(key_id)
    output.show_result({"key_id": key_id, "done": "withdrawn"}, f"revoked access key {key_id}", as_json=as_json)


def _access_key_to_json(key: AccessKey) -> dict[str, object]:
    return {"key_id": key.key_id, "user": key.user, "created_ms": key.created_ms, "seed": key.seed or None}


def _print_result(done: str, user: str, *, as_json: bool) -> None:
    output.show_result({"user": user, "done": done.split()[0]}, f"{done} user {user}", as_json=as_json)


def _read_password(file: Path | None) -> str:
    """Read the password from a file, a prompt or stdin. It is never an argument, which other local users could read."""
    if file is not None:
        try:
            return read_password(file)
        except InvalidArgument as error:
            raise CommandError(str(error), code=ExitCode.USAGE) from None
    if sys.stdin.isatty():
        asked: str = typer.prompt("Password", hide_input=True, confirmation_prompt=True, err=True)
        return asked
    given = sys.stdin.readline().removeprefix("\N{BYTE ORDER MARK}").removesuffix("\n").removesuffix("\r")
    if not given:
        raise CommandError(
            "no password given: write it as one line to standard input, or use --password-file",
            code=ExitCode.USAGE,
        )
    return given

"""``raftmq whoami`` shows the user that the command is authenticated as."""

from __future__ import annotations

from raftmq.cli import output
from raftmq.cli.command_runner import JsonOption, Target, client_command


@client_command
async def whoami(target: Target, as_json: JsonOption = False) -> None:
    """Show the user that this command is authenticated as.

    \b
    The user comes from RAFTMQ_USER with RAFTMQ_PASSWORD_FILE, from RAFTMQ_TOKEN_FILE, or from RAFTMQ_TOKEN.
    Without these variables, it is the name in the client certificate.
    """
    async with target.lookup_client() as client:
        user = await client.users.who_am_i()
    if as_json:
        output.show_json({"user": user or None})
    elif user:
        output.print_text(user)
    else:
        output.print_notice("this command is not authenticated as any user")

"""``raftmq whoami`` shows as whom the cluster knows a command."""

from __future__ import annotations

from raftmq.cli import output
from raftmq.cli.runtime import JsonOption, Target, client_command


@client_command
async def whoami(target: Target, as_json: JsonOption = False) -> None:
    """Show as whom the cluster knows this command.

    \b
    RAFTMQ_USER with RAFTMQ_PASSWORD_FILE, RAFTMQ_TOKEN_FILE or RAFTMQ_TOKEN name a user.
    Without them it is the name in the certificate.
    """
    async with target.look_up() as client:
        user = await client.users.who_am_i()
    if as_json:
        output.show_json({"user": user or None})
    elif user:
        output.say(user)
    else:
        output.notice("the cluster knows this command by no name")

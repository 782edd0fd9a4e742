"""What ``raftmq queue pipe`` does with a message while its command runs."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import cast

import pytest

from raftmq.cli.commands.resources.queue_messages import CommandPipe
from raftmq.client.queues.message import QueueMessage


class Message:
    """A fake of a leased message."""

    key = None
    value = b""
    headers = ()
    is_done = is_released = False

    async def ack(self, *, processed_key: bytes) -> bool:
        self.is_done = True
        return not processed_key

    async def release(self) -> None:
        self.is_released = True


@pytest.mark.parametrize("status", [0, 130])
async def test_cancelled_cli_queue_worker_waits_for_its_handler_subprocess_and_acks_only_on_exit_code_0(
    tmp_path: Path, status: int
) -> None:
    """If the same Ctrl-C has ended the command, the message is released without counting a failure."""
    message = Message()
    end = tmp_path / "end"
    command = ["sh", "-c", f"until [ -e '{end}' ]; do sleep 0.01; done; exit {status}"]
    piping = asyncio.create_task(CommandPipe(command, "billing").process_uninterrupted(cast(QueueMessage, message)))
    await asyncio.sleep(0)  # it waits for the command
    piping.cancel()
    await asyncio.sleep(0)
    assert not piping.done()
    end.touch()
    with pytest.raises(asyncio.CancelledError):
        await piping
    assert (message.is_done, message.is_released) == (not status, bool(status))

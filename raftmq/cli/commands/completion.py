"""``raftmq completion``: the script that lets a shell complete raftmq's commands and options."""

from __future__ import annotations

import os
from typing import Annotated, Literal

import typer


def completion(
    shell: Annotated[Literal["bash", "zsh", "fish"], typer.Argument(help="The shell that is to complete.")],
) -> None:
    """Print what makes a shell complete commands and options.

    bash: eval "$(raftmq completion bash)" in ~/.bashrc. zsh: the same in ~/.zshrc, after compinit. fish: raftmq
    completion fish > ~/.config/fish/completions/raftmq.fish
    """
    from raftmq.cli.main import COMPLETING, build  # which imports this module

    # With this variable set, the command prints its completion script instead of doing anything else.
    os.environ[COMPLETING] = f"source_{shell}"
    build(())(prog_name="raftmq")

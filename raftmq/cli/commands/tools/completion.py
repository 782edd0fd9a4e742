"""``raftmq completion`` prints a shell completion script."""

from __future__ import annotations

import os
from typing import Annotated, Literal

import typer


def completion(
    shell: Annotated[
        Literal["bash", "zsh", "fish"], typer.Argument(help="The shell to generate the completion script for.")
    ],
) -> None:
    """Print a shell completion script.

    For bash, add eval "$(raftmq completion bash)" to ~/.bashrc. For zsh, add the same with zsh to ~/.zshrc, after
    compinit. For fish, run: raftmq completion fish > ~/.config/fish/completions/raftmq.fish
    """
    from raftmq.cli.main import COMPLETING, build  # which imports this module

    # With this variable set, the command prints its completion script instead of doing anything else.
    os.environ[COMPLETING] = f"source_{shell}"
    build(())(prog_name="raftmq")

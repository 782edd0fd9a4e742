"""``raftmq protos`` writes the definition of the gRPC API, for generating clients in other languages."""

from __future__ import annotations

from importlib import resources
from pathlib import Path
from typing import Annotated

import typer

from raftmq.cli import output
from raftmq.cli.command_runner import exit_on_error
from raftmq.cli.exit_codes import CommandError, ExitCode

DESCRIPTOR_SET = "raftmq.binpb"


@exit_on_error()
def protos(
    directory: Annotated[
        Path, typer.Argument(metavar="DIRECTORY", help="The directory to write the .proto files to.")
    ] = Path("proto"),
    force: Annotated[bool, typer.Option("--force", help="Overwrite existing files whose content differs.")] = False,
) -> None:
    """Write the .proto files and the descriptor set of the gRPC API to a directory.

    Use the directory as the import path of protoc or buf, and its raftmq.binpb for 'grpcurl -protoset'.
    """
    package = resources.files("raftmq.v1")
    sources = [file for file in (package / "proto").iterdir() if file.name.endswith(".proto")]
    files = {directory / "raftmq" / "v1" / file.name: file.read_bytes() for file in sources}
    files[directory / DESCRIPTOR_SET] = (package / "descriptors.binpb").read_bytes()
    for path, content in files.items():
        if not force and path.exists() and path.read_bytes() != content:
            message = f"{path} already exists with different content, so nothing was written"
            raise CommandError(message, hint="use --force to overwrite it", code=ExitCode.USAGE)
    for path, content in files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    output.print_text(f"wrote {len(sources)} .proto files to {directory / 'raftmq' / 'v1'}")
    output.print_text(f"wrote the descriptor set to {directory / DESCRIPTOR_SET}")

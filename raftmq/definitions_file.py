"""Reads a definitions file for a Python program. It needs the full package, not only ``raftmq-client``."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from os import PathLike
from pathlib import Path

from raftmq.config.default_paths import ConfigError
from raftmq.definitions.resources import Resource
from raftmq.errors import InvalidArgument
from raftmq.server.definitions.rabbitmq_resources import load_any_format

__all__ = ["load_definitions"]


def load_definitions(file: str | PathLike[str]) -> Sequence[Resource]:
    """Read a definitions file in raftmq's or RabbitMQ's format, for ``client.admin.apply_definitions``.

    Import this from ``raftmq.definitions_file``. It raises InvalidArgument for an invalid file, and warns of each part
    of a RabbitMQ file that it skips or changes.
    """
    skipped: list[str] = []
    try:
        resources = load_any_format(Path(file), skipped.append)
    except ConfigError as error:
        raise InvalidArgument(str(error), field="file") from None
    for text in skipped:
        warnings.warn(f"{file}: {text}", stacklevel=2)
    return resources

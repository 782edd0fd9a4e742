"""Follows a log file that another process appends to."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path


@dataclass
class LogTail:
    path: Path
    _position: int = 0

    def new_lines(self, *, to_end: bool = False) -> list[str]:
        """Return the complete lines that were added since the last call, and with `to_end` an incomplete one too."""
        try:
            with self.path.open("rb") as file:
                file.seek(self._position)
                data = file.read()
        except FileNotFoundError:
            return []
        if not to_end:
            data = data[: data.rfind(b"\n") + 1]
        self._position += len(data)
        return data.decode(errors="replace").splitlines()

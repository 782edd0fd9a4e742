"""Holds the result of checking one property: how much was examined, and the violations found."""

from __future__ import annotations

from dataclasses import dataclass, field

KEPT_MAX = 20
"""How many violations are kept as texts. The first violations are the easiest to analyse; further violations are only
counted."""


@dataclass(slots=True)
class Findings:
    examined: int = 0
    """The number of facts that could have violated the property. A check that examined no facts proves nothing."""
    count: int = 0
    violations: list[str] = field(default_factory=list)
    """The first `KEPT_MAX` violations, in the order of time or of offsets."""
    unclear: list[str] = field(default_factory=list)
    """Observations that the run itself may have caused, as when its machine stalled. They make it INVALID."""

    def add(self, violation: str) -> None:
        self.count += 1
        if len(self.violations) < KEPT_MAX:
            self.violations.append(violation)


def format_seconds(microseconds: int) -> str:
    """Format a time of the run in seconds."""
    return f"{microseconds / 1e6:.3f} s"

"""Lets the durations in an experiment file have units, as in ``at: 5s`` and ``lease_ms: 2m``."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

from pydantic import GetCoreSchemaHandler, GetJsonSchemaHandler
from pydantic_core import CoreSchema, core_schema

from raftmq.common.durations import PATTERN, UNITS_MS, parse_duration_ms


@dataclass(frozen=True)
class Duration:
    """A Pydantic annotation that lets a number field also accept a duration such as ``5s``, which it converts to
    `unit`."""

    unit: Literal["s", "ms"]

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        return core_schema.no_info_before_validator_function(self._parse, handler(source))

    def __get_pydantic_json_schema__(self, schema: CoreSchema, handler: GetJsonSchemaHandler) -> dict[str, Any]:
        return {"anyOf": [handler(schema), {"type": "string", "pattern": f"^{PATTERN.pattern}$"}]}

    def _parse(self, value: object) -> object:
        if not isinstance(value, str):
            return value
        if (milliseconds := parse_duration_ms(value)) is None:
            raise ValueError(f"'{value[:40]}' is not a duration, such as 500ms, 5s, 15m or 2h")
        amount = milliseconds / UNITS_MS[self.unit]
        return int(amount) if amount == int(amount) else float(amount)


IN_SECONDS = Duration("s")
IN_MILLISECONDS = Duration("ms")

"""The parameters of a request, which may be any JSON. Pure. Each function returns what its name says, or raises
Refusal. A parameter that is null counts as absent."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import Any, TypeVar

from raftmq.protocols.sqs.errors import Refusal, invalid, missing

T = TypeVar("T")
Json = dict[str, Any]
ENTRIES_MAX = 10
VALUES_MAX = 4_000
"""Of one request. The fullest batch has 600."""
TEXTS_MAX = 1_000
"""Of a list or a map of texts: no operation has a use for more."""
FORBIDDEN = re.compile(r"[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")
"""What XML cannot carry, and SQS takes in no text. Halves of surrogate pairs, which have no UTF-8, are among it."""
_ENTRY_ID = re.compile(r"[A-Za-z0-9_-]{1,80}")


def json_object(data: bytes | str) -> Json | None:
    """None: `data` is none, or has more than `VALUES_MAX` values."""
    try:
        source = data if isinstance(data, str) else data.decode()
        found = json.loads(source) if _has_few_values(source) else None
    except (ValueError, RecursionError):
        return None
    return found if isinstance(found, dict) else None


def _has_few_values(source: str) -> bool:
    """Found out before they are made: three bytes of JSON can be seventy in memory. Each value but the first stands
    behind a comma or a bracket. Those within strings are told apart only where it takes that."""
    if len(source) < VALUES_MAX or _marks(source) < VALUES_MAX:
        return True
    pieces = source.replace("\\\\", "").replace('\\"', "").split('"', 4 * VALUES_MAX)
    return _marks("".join(pieces[::2])) < VALUES_MAX


def _marks(source: str) -> int:
    return source.count(",") + source.count("[") + source.count("{")


def text(ask: Json, name: str) -> str:
    """Empty: absent."""
    value = ask.get(name)
    return "" if value is None else _checked(name, value)


def required(ask: Json, name: str) -> str:
    if not (value := text(ask, name)):
        raise missing(name)
    return value


def number(ask: Json, name: str, low: int, high: int, default: T) -> int | T:
    value = ask.get(name)
    if value is None:
        return default
    if type(value) is not int or not low <= value <= high:
        raise invalid(name, value, f"{name} must be >= {low} and <= {high}.")
    return value


def texts(ask: Json, name: str) -> list[str]:
    values = ask.get(name)
    if values is None:
        return []
    if not isinstance(values, list) or len(values) > TEXTS_MAX:
        raise invalid(name, values, f"Must be a list of at most {TEXTS_MAX} strings.")
    return [_checked(name, value) for value in values]


def mapping(ask: Json, name: str) -> Json:
    values = ask.get(name)
    if values is None:
        return {}
    if not isinstance(values, dict) or len(values) > TEXTS_MAX:
        raise invalid(name, values, f"Must be a map of at most {TEXTS_MAX} entries.")
    return values


def text_mapping(ask: Json, name: str) -> dict[str, str]:
    return {_checked(name, key): _checked(name, value) for key, value in mapping(ask, name).items()}


def _checked(name: str, value: object) -> str:
    if not isinstance(value, str):
        raise invalid(name, value, "Must be a string.")
    if FORBIDDEN.search(value):
        raise Refusal("InvalidParameterValue", f"The parameter {name} contains characters outside the allowed set.")
    return value


def entries(ask: Json, operation: str) -> list[Json]:
    """Those of a batch; each has an `Id` of its own."""
    found = ask.get("Entries")
    if not found:
        raise Refusal("EmptyBatchRequest", f"There should be at least one {operation}RequestEntry in the request.")
    if not isinstance(found, list):
        raise invalid("Entries", found, "Must be a list.")
    if len(found) > ENTRIES_MAX:
        problem = f"Maximum number of entries per request are {ENTRIES_MAX}. You have sent {len(found)}."
        raise Refusal("TooManyEntriesInBatchRequest", problem)
    seen = set[str]()
    for entry in found:
        name = entry.get("Id") if isinstance(entry, dict) else None
        if not isinstance(name, str) or not _ENTRY_ID.fullmatch(name):
            raise Refusal(
                "InvalidBatchEntryId",
                "A batch entry id can only contain alphanumeric characters, hyphens and underscores. It can be at most "
                "80 letters long.",
            )
        if name in seen:
            raise Refusal("BatchEntryIdsNotDistinct", f"Id {name} repeated.")
        seen.add(name)
    return found


def results(asked: Sequence[Json], outcomes: Sequence[Json | Refusal]) -> Json:
    """The answer to a batch, of what became of each of its entries."""
    successful, failed = [], []
    for entry, outcome in zip(asked, outcomes, strict=True):
        if isinstance(outcome, Refusal):
            fault = outcome.is_senders_fault
            failed.append({"Id": entry["Id"], "SenderFault": fault, "Code": outcome.code, "Message": outcome.text})
        else:
            successful.append({"Id": entry["Id"], **outcome})
    return {"Successful": successful, "Failed": failed}


def only(outcomes: Sequence[Json | Refusal]) -> Json:
    """The answer to a request that was done as a batch of one."""
    (outcome,) = outcomes
    if isinstance(outcome, Refusal):
        raise outcome
    return outcome

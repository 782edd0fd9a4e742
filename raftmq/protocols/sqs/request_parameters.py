"""Typed access to the parameters of a request, which can be arbitrary JSON. This does no IO.

Each accessor returns the type that its name says, or raises SqsError. A null parameter counts as absent.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import Any

from raftmq.protocols.sqs.errors import SqsError, invalid_parameter_error, missing_parameter_error

Json = dict[str, Any]
ENTRIES_MAX = 10
VALUES_MAX = 4_000
"""The maximum number of JSON values in a request. The largest valid batch has 600."""
TEXTS_MAX = 1_000
"""The maximum length of a list or map of strings. No operation needs more."""
FORBIDDEN = re.compile(r"[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")
"""The characters that XML cannot carry and SQS rejects. They include lone surrogates, which have no UTF-8 encoding."""
_ENTRY_ID = re.compile(r"[A-Za-z0-9_-]{1,80}")


def parse_json_object(data: bytes | str) -> Json | None:
    """Parse a JSON object. Return None if `data` is not one, or has more than `VALUES_MAX` values."""
    try:
        source = data if isinstance(data, str) else data.decode()
        document = json.loads(source) if _is_within_value_limit(source) else None
    except ValueError, RecursionError:
        return None
    return document if isinstance(document, dict) else None


def _is_within_value_limit(source: str) -> bool:
    """Check the number of JSON values before parsing, because three bytes of JSON can take seventy bytes of memory.

    Each value but the first follows a comma or a bracket. Such characters within strings are excluded only if the count
    is too high.
    """
    if len(source) < VALUES_MAX or _count_json_separators(source) < VALUES_MAX:
        return True
    pieces = source.replace("\\\\", "").replace('\\"', "").split('"', 4 * VALUES_MAX)
    return _count_json_separators("".join(pieces[::2])) < VALUES_MAX


def _count_json_separators(source: str) -> int:
    return source.count(",") + source.count("[") + source.count("{")


def text(params: Json, name: str) -> str:
    """Return a string parameter, or an empty string if it is absent."""
    value = params.get(name)
    return "" if value is None else _validate_text(name, value)


def required_text(params: Json, name: str) -> str:
    if not (value := text(params, name)):
        raise missing_parameter_error(name)
    return value


def number[T](params: Json, name: str, low: int, high: int, default: T) -> int | T:
    value = params.get(name)
    if value is None:
        return default
    if type(value) is not int or not low <= value <= high:
        raise invalid_parameter_error(name, value, f"{name} must be >= {low} and <= {high}.")
    return value


def texts(params: Json, name: str) -> list[str]:
    values = params.get(name)
    if values is None:
        return []
    if not isinstance(values, list) or len(values) > TEXTS_MAX:
        raise invalid_parameter_error(name, values, f"Must be a list of at most {TEXTS_MAX} strings.")
    return [_validate_text(name, value) for value in values]


def mapping(params: Json, name: str) -> Json:
    values = params.get(name)
    if values is None:
        return {}
    if not isinstance(values, dict) or len(values) > TEXTS_MAX:
        raise invalid_parameter_error(name, values, f"Must be a map of at most {TEXTS_MAX} entries.")
    return values


def text_mapping(params: Json, name: str) -> dict[str, str]:
    return {_validate_text(name, key): _validate_text(name, value) for key, value in mapping(params, name).items()}


def _validate_text(name: str, value: object) -> str:
    if not isinstance(value, str):
        raise invalid_parameter_error(name, value, "Must be a string.")
    if FORBIDDEN.search(value):
        raise SqsError("InvalidParameterValue", f"The parameter {name} contains characters outside the allowed set.")
    return value


def entries(params: Json, operation: str) -> list[Json]:
    """Return the entries of a batch request, after checking that each has a distinct `Id`."""
    batch_entries = params.get("Entries")
    if not batch_entries:
        raise SqsError("EmptyBatchRequest", f"There should be at least one {operation}RequestEntry in the request.")
    if not isinstance(batch_entries, list):
        raise invalid_parameter_error("Entries", batch_entries, "Must be a list.")
    if len(batch_entries) > ENTRIES_MAX:
        problem = f"Maximum number of entries per request are {ENTRIES_MAX}. You have sent {len(batch_entries)}."
        raise SqsError("TooManyEntriesInBatchRequest", problem)
    seen = set[str]()
    for entry in batch_entries:
        name = entry.get("Id") if isinstance(entry, dict) else None
        if not isinstance(name, str) or not _ENTRY_ID.fullmatch(name):
            raise SqsError(
                "InvalidBatchEntryId",
                "A batch entry id can only contain alphanumeric characters, hyphens and underscores. It can be at most "
                "80 letters long.",
            )
        if name in seen:
            raise SqsError("BatchEntryIdsNotDistinct", f"Id {name} repeated.")
        seen.add(name)
    return batch_entries


def results(batch: Sequence[Json], outcomes: Sequence[Json | SqsError]) -> Json:
    """Build the result of a batch request from the outcome of each entry.

    SQS omits an empty `Failed`, although its model requires it, and the Java SDK's ``hasFailed`` relies on that.
    """
    successful = []
    failed = []
    for entry, outcome in zip(batch, outcomes, strict=True):
        if isinstance(outcome, SqsError):
            fault = outcome.is_senders_fault
            failed.append({"Id": entry["Id"], "SenderFault": fault, "Code": outcome.code, "Message": outcome.text})
        else:
            successful.append({"Id": entry["Id"], **outcome})
    return {"Successful": successful, "Failed": failed} if failed else {"Successful": successful}


def unwrap_single(outcomes: Sequence[Json | SqsError]) -> Json:
    """Unwrap a batch of one entry: return the entry's result, or raise its error."""
    (outcome,) = outcomes
    if isinstance(outcome, SqsError):
        raise outcome
    return outcome

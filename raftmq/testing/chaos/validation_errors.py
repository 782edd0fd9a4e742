"""Formats the validation errors of an experiment file in the same style as ``raftmq config check``."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from raftmq.config.key_lookup import item_type, keys_of, suggestion
from raftmq.config.loader import explain

Location = tuple[int | str, ...]
Variants = Mapping[str, Mapping[str, type[BaseModel]]]
"""For each list whose items come in several kinds, such as ``faults``, the model of each kind."""


def describe_problems(error: ValidationError, root: type[BaseModel], variants: Variants) -> list[str]:
    """Return one line per mistake, which begins with the path of its key."""
    by_key: dict[Location, tuple[Any, list[ErrorDetails]]] = {}
    for detail in error.errors():
        if detail["type"] == "too_short" and detail["input"]:
            continue  # the list is too short only because its items are invalid
        location, section = _resolve_error_location(detail["loc"], root, variants)
        by_key.setdefault(location, (section, []))[1].append(detail)
    return [
        line
        for location, (section, details) in by_key.items()
        for line in explain(_merge_errors(location, section, details, variants), root)
    ]


def _resolve_error_location(location: Location, root: type[BaseModel], variants: Variants) -> tuple[Location, Any]:
    """Strip union tags from a Pydantic error location, and return it with the model that contains its last key."""
    steps: list[int | str] = []
    section: Any = root
    kind: Any = root
    for position, step in enumerate(location):
        if position == 2 and location[0] in variants:
            kind = variants[str(location[0])][str(step)]
        elif item_type(kind) or keys_of(kind):
            steps.append(step)
            section = kind
            kind = item_type(kind) or keys_of(kind).get(str(step))
        else:
            break
    return tuple(steps), section


def _merge_errors(
    location: Location, section: Any, details: Sequence[ErrorDetails], variants: Variants
) -> ErrorDetails:
    """Merge the validation errors of one key into one. Pydantic reports one error for each type in a union."""
    detail = next((detail for detail in details if detail["type"] != "literal_error"), details[0])
    given = detail["input"]
    context = detail.get("ctx", {})
    words = [
        word
        for detail in details
        if detail["type"] == "literal_error"
        for word in re.findall(r"'([^']+)'", detail["ctx"]["expected"])
    ]
    if detail["type"] == "extra_forbidden":
        text = f"unknown key; {suggestion(str(location[-1]), keys_of(section))}"
    elif detail["type"] == "union_tag_invalid":
        key = context["discriminator"].strip("'")
        tags = variants[str(location[0])]
        location = (*location, key)
        text = f"there is no {key} '{context['tag']}'; {suggestion(context['tag'], tags)}"
    elif detail["type"] == "union_tag_not_found":
        text = f"the key {context['discriminator']} is required"
    elif words and isinstance(given, str):
        text = f"'{given}' is not a valid value; {suggestion(given, words)}"
    elif detail["type"] == "string_pattern_mismatch" and location[-1] == "name":
        text = f"'{given}' is not a valid name; {_EXPERIMENT_NAME if len(location) == 1 else _PROCESS_NAME}"
    elif detail["type"] in _TEXTS:
        text = _TEXTS[detail["type"]]
    else:
        return {**detail, "loc": location}
    return {"type": "value_error", "loc": location, "msg": text, "input": given, "ctx": {"error": text}}


_EXPERIMENT_NAME = "use up to 61 lowercase letters, digits and hyphens, and begin with a letter or digit"
_PROCESS_NAME = "use up to 31 lowercase letters, digits, hyphens and underscores, and begin with a letter"
_TEXTS = {
    "too_short": "must not be empty",
    "tuple_type": "must be a list",
    "model_type": "must be a mapping of keys to values",
    "model_attributes_type": "must be a mapping of keys to values",
}

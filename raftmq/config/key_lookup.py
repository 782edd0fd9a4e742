"""Provides lookups of configuration keys and their types in the models, for overrides and error messages."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from difflib import get_close_matches
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Union, get_args, get_origin

from pydantic import BaseModel


def value_type(annotation: Any) -> Any:
    """Return the type in an annotation, without its constraints and without ``| None``."""
    origin = get_origin(annotation)
    if origin is Annotated or origin is Union or origin is UnionType:
        return value_type(next(part for part in get_args(annotation) if part is not NoneType))
    return annotation


def keys_of(kind: Any) -> dict[str, Any]:
    """Return the keys of a section with their types. A type that is not a section has no keys."""
    if not (isinstance(kind, type) and issubclass(kind, BaseModel)):
        return {}
    kind.model_rebuild()
    return {key: value_type(field.annotation) for key, field in kind.model_fields.items()}


def item_type(kind: Any) -> Any:
    """Return the type of the items of a list, or of the values of a mapping. For other types, return None."""
    if get_origin(kind) is dict:
        return value_type(get_args(kind)[1])
    return value_type(get_args(kind)[0]) if get_origin(kind) in (tuple, list) else None


def is_text(kind: Any) -> bool:
    return kind is str or kind is Path


def section_at(root: type[BaseModel], location: Sequence[int | str]) -> Any:
    """Return the type of the configuration section or value at `location`, a key path from a validation error."""
    kind: Any = root
    for step in location:
        kind = item_type(kind) or keys_of(kind).get(str(step))
    return kind


def suggestion(word: str, candidates: Iterable[str]) -> str:
    """Return a hint for an error message: the most similar known word, or a list of all of them if none is similar."""
    words = list(candidates)
    close = get_close_matches(word, words, n=1)
    return f"did you mean '{close[0]}'?" if close else f"there are: {', '.join(words)}"

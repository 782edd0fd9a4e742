"""Overrides of configuration keys, from ``RAFTMQ_CFG_*`` environment variables and ``--set KEY=VALUE`` options.

    --set limits.max_topics=50      RAFTMQ_CFG_LIMITS_MAX_TOPICS=50
    --set nodes.kafka_port=9092     RAFTMQ_CFG_NODES_KAFKA_PORT=9092     every node
    --set nodes.2.host=b            RAFTMQ_CFG_NODES_2_HOST=b            the node with id 2

The variables have their own prefix, so that every unknown one can be an error. Below ``RAFTMQ_`` alone, Kubernetes sets
names such as ``RAFTMQ_KAFKA_PORT`` for its Services, and ``RAFTMQ_TLS`` belongs to the client.

Overrides change the parsed document before it is validated, so they are checked like the keys of a file.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from difflib import get_close_matches
from typing import Any, get_origin

from raftmq.common.frozen_dataclass import frozen
from raftmq.config.default_paths import OVERRIDE_PREFIX, ConfigError
from raftmq.config.key_lookup import is_text, item_type, keys_of
from raftmq.config.models import ClusterConfig

NODES = "nodes"
Key = tuple[str | int, ...]
"""The path of a key. A number after ``nodes`` is a node id."""


@frozen
class Override:
    source: str
    """The variable or option, as the user wrote it, without its value."""
    key: Key
    value: object

    @property
    def node_id(self) -> int | None:
        """The id of the single node that this override applies to, if it names one."""
        step = self.key[1] if self.key[0] == NODES and len(self.key) > 1 else None
        return step if isinstance(step, int) else None


def read_overrides(
    environment: Mapping[str, str], options: Sequence[str], parse_yaml: Callable[[str], object]
) -> list[Override]:
    """Return the overrides in the order in which they apply, or raise ConfigError.

    Whole sections come before their keys, and keys of all nodes before those of one node. For the same key, an option
    comes after a variable. `parse_yaml` raises ValueError for a value that it cannot parse.
    """
    given = [
        (name, name.removeprefix(OVERRIDE_PREFIX), text)
        for name, text in sorted(environment.items())
        if name.startswith(OVERRIDE_PREFIX)
    ]
    problems = [f"--set {option}: write KEY=VALUE" for option in options if "=" not in option]
    given += [
        (f"--set {key}", key, text) for key, equals, text in (option.partition("=") for option in options) if equals
    ]
    overrides = []
    for source, name, text in given:
        words = _words(name)
        keys_by_words = {
            tuple(_words(".".join(map(str, key)))): (key, kind) for key, kind in _keys(ClusterConfig, words)
        }
        if (key_and_kind := keys_by_words.get(tuple(words))) is None:
            problems.append(
                f"{source}: unknown key{_suggest(source, words, (key for key, _ in keys_by_words.values()))}"
            )
            continue
        key, kind = key_and_kind
        try:
            overrides.append(Override(source, key, text if is_text(kind) else parse_yaml(text)))
        except ValueError as error:
            problems.append(f"{source}: {error}")
    if problems:
        raise ConfigError("the configuration", problems)
    return sorted(overrides, key=lambda override: (override.node_id is not None, len(override.key)))


def _words(name: str) -> list[str]:
    return re.findall(r"[^._]+", name.lower())


def _keys(kind: Any, words: Sequence[str], key: Key = ()) -> Iterator[tuple[Key, Any]]:
    """Yield the path and type of every configuration key in the model `kind`, recursively.

    Path elements that the model does not fix, such as node ids and listener names, are taken from `words`.
    """
    if key:
        yield key, kind
    used = len(_words(".".join(map(str, key))))
    word = words[used] if used < len(words) else ""
    step = int(word) if word.isascii() and word.isdecimal() and len(word) <= 10 else word
    if key == (NODES,):
        kind = item_type(kind)
        if isinstance(step, int):
            yield from _keys(kind, words, (*key, step))
    elif get_origin(kind) is dict and word:
        yield from _keys(item_type(kind), words, (*key, step))
    for name, inner in keys_of(kind).items():
        yield from _keys(inner, words, (*key, name))


def _suggest(source: str, words: Sequence[str], keys: Iterable[Key]) -> str:
    """Return a "did you mean" hint for an unknown configuration key in an override.

    A key that ends with the given name is preferred, since the section is easy to forget.
    """
    by_name = {"_".join(map(str, key)): key for key in keys}
    name = "_".join(words)
    close = [other for other in by_name if other.endswith(f"_{name}")] or get_close_matches(name, by_name, n=1)
    if not close:
        return f"; the sections and top-level keys are {', '.join(keys_of(ClusterConfig))}"
    best = min(close, key=len)
    if source.startswith(OVERRIDE_PREFIX):
        return f"; did you mean {OVERRIDE_PREFIX}{best.upper()}?"
    return f"; did you mean {'.'.join(map(str, by_name[best]))}?"


def apply_overrides(document: Mapping[str, Any], overrides: Sequence[Override], *, adds_nodes: bool) -> dict[str, Any]:
    """Return a copy of `document` with the overrides. Raises ConfigError.

    With `adds_nodes`, an override for an unknown node id adds that node. Otherwise it is an error, because a mistyped
    id must not change the list of nodes in a file.
    """
    result = dict(document)
    of_nodes = [override for override in overrides if override.key[0] == NODES and len(override.key) > 1]
    for override in overrides:
        if override not in of_nodes:
            result = _with_value(result, override.key, override.value)
    nodes = result.get(NODES, [])
    if not of_nodes or not isinstance(nodes, list) or not all(isinstance(node, dict) for node in nodes):
        return result  # Validation reports a malformed list.
    ids = [node.get("id") for node in nodes]
    unknown = {
        override.node_id: override
        for override in of_nodes
        if override.node_id is not None and override.node_id not in ids
    }
    if unknown and not adds_nodes:
        problems = [f"{override.source}: there is no node {node_id}" for node_id, override in unknown.items()]
        raise ConfigError("the configuration", problems)
    nodes = [*nodes, *({"id": node_id} for node_id in sorted(unknown))]
    return result | {NODES: [_overridden_node(node, of_nodes) for node in nodes]}


def _overridden_node(node: dict[str, Any], overrides: Sequence[Override]) -> dict[str, Any]:
    node_id = node.get("id")
    for override in overrides:
        if override.node_id is None:
            node = _with_value(node, override.key[1:], override.value)
        elif override.node_id == node_id and len(override.key) > 2:
            node = _with_value(node, override.key[2:], override.value)
        elif override.node_id == node_id:
            if not isinstance(override.value, dict):
                raise ConfigError(
                    "the configuration", [f"{override.source}: a node's value must be a mapping, such as {{host: a}}"]
                )
            node = node | override.value
    return node


def _with_value(section: object, key: Key, value: object) -> Any:
    """Return a copy of `section` with one key set. Nothing is changed in place, because YAML aliases share values."""
    if not key:
        return value
    entries = section if isinstance(section, dict) else {}
    return entries | {key[0]: _with_value(entries.get(key[0]), key[1:], value)}


def source_of(location: Sequence[int | str], document: Mapping[str, Any], overrides: Sequence[Override]) -> str:
    """Return the environment variable or ``--set`` option that set the configuration key at the path `location`, or ""
    if none did.
    """
    keys = [tuple(location)]
    if len(location) > 1 and location[0] == NODES and isinstance(nodes := document[NODES], list):
        node = nodes[int(location[1])]
        node_id = node.get("id") if isinstance(node, dict) else None
        keys = [(NODES, *location[2:]), (NODES, node_id or 0, *location[2:])]
    return next(
        (
            override.source
            for override in reversed(overrides)
            if any(key[: len(override.key)] == override.key for key in keys)
        ),
        "",
    )


def variables_without_prefix(environment: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Find environment variables that look like configuration overrides but lack the ``RAFTMQ_CFG_`` prefix.

    Yield each one, such as ``RAFTMQ_LIMITS_MAX_TOPICS``, with its correct name.

    Only keys within sections count, and Kubernetes' variables for Services do not.
    """
    for name, text in sorted(environment.items()):
        if name.startswith("RAFTMQ_") and not text.startswith("tcp://"):
            rest = name.removeprefix("RAFTMQ_")
            keys = (key for key, _ in _keys(ClusterConfig, _words(rest)) if len(key) > 1)
            if any("_".join(map(str, key)) == rest.lower() for key in keys):
                yield name, OVERRIDE_PREFIX + rest

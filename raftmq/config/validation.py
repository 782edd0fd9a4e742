"""Collects all errors and warnings on a cluster.yml, with their line numbers, for ``raftmq config check``."""

from __future__ import annotations

import re
from collections.abc import Iterator
from enum import Enum
from pathlib import Path

import yaml

from raftmq.common.frozen_dataclass import frozen
from raftmq.config.default_paths import ConfigError
from raftmq.config.loader import MERGE, compose, load, read
from raftmq.config.models import ClusterConfig
from raftmq.config.risky_settings import find_risky_settings


class Severity(Enum):
    ERROR = "error"
    """A node does not start with this file."""
    WARNING = "warning"


@frozen
class Finding:
    severity: Severity
    line: int | None
    """The line number, starting at 1, or None if the finding is about the whole file."""
    key: str
    """The key's path, such as ``nodes[0].host``. It is empty if the finding is not about a key."""
    text: str


def check(file: Path) -> tuple[ClusterConfig | None, list[Finding]]:
    """Check a file together with the overrides in the environment.

    Returns the configuration and warnings or, if a node could not use it, None and errors. Raises ConfigError if the
    file cannot be read.
    """
    text = read(file) if file.exists() else ""
    try:
        config = load(file)
    except ConfigError as error:
        if isinstance(error.__cause__, OSError):
            raise
        return None, [_problem_to_finding(problem, text) for problem in error.problems]
    root = compose(text)
    findings = [_to_finding(Severity.WARNING, warning, root) for warning in find_risky_settings(config)]
    return config, sorted(findings, key=lambda finding: finding.line or 0)


def _problem_to_finding(problem: str, text: str) -> Finding:
    """Convert one problem text of a ConfigError to a result with a line number. The text begins with the key's path or,
    for invalid YAML, with a line number.
    """
    if at := re.match(r"line (\d+), column \d+: ", problem):
        return Finding(Severity.ERROR, int(at[1]), "", problem[at.end() :])
    try:
        root = compose(text)
    except yaml.YAMLError, ValueError:
        root = None
    return _to_finding(Severity.ERROR, problem, root)


def _to_finding(severity: Severity, message: str, root: yaml.Node | None) -> Finding:
    key, _, rest = message.partition(": ")
    if _split_key_path(key)[0] in ClusterConfig.model_fields or _child(root, key):
        return Finding(severity, line_of(root, key), key, rest)
    return Finding(severity, None, "", message)


def _split_key_path(key: str) -> list[str | int]:
    """Split a path into its steps: ``nodes[0].host`` into ``nodes``, 0 and ``host``."""
    return [int(index) if index else name for index, name in re.findall(r"\[(\d+)\]|([^.\[\]]+)", key)] or [key]


def line_of(root: yaml.Node | None, key: str) -> int | None:
    """Return the line of a key or, if the key is missing, the line of the section that lacks it."""
    if whole := _child(root, key):  # an unknown key whose name contains dots
        return whole[1].line + 1
    node = root
    line = None
    for step in _split_key_path(key):
        child = _child(node, step)
        if child is None:
            break
        node, mark = child
        line = mark.line + 1
    return line


def _child(node: yaml.Node | None, step: str | int) -> tuple[yaml.Node, yaml.Mark] | None:
    if isinstance(node, yaml.SequenceNode) and isinstance(step, int) and step < len(node.value):
        return node.value[step], node.value[step].start_mark
    if isinstance(node, yaml.MappingNode):
        for name, value in _entries(node, set()):
            if name.value == str(step):
                return value, name.start_mark
    return None


def _entries(node: yaml.Node, seen: set[int]) -> Iterator[tuple[yaml.Node, yaml.Node]]:
    """Yield the keys and values of a mapping: first the mapping's own, then those of the mappings that it merges
    (``<<: *name``). Each mapping is read once."""
    if id(node) in seen:
        return
    seen.add(id(node))
    if isinstance(node, yaml.SequenceNode):
        for part in node.value:
            yield from _entries(part, seen)
    elif isinstance(node, yaml.MappingNode):
        merged = []
        for name, value in node.value:
            if name.tag == MERGE:
                merged.append(value)
            else:
                yield name, value
        for value in merged:
            yield from _entries(value, seen)

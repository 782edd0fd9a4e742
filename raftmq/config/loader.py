"""Parses the text of cluster.yml to checked models. Errors name the keys as they are in the file."""

from __future__ import annotations

import os
import re
import reprlib
from collections.abc import Hashable, Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml
from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from raftmq.config.default_paths import DEFAULT_CONFIG, ConfigError
from raftmq.config.key_lookup import keys_of, section_at, suggestion
from raftmq.config.models import ClusterConfig
from raftmq.config.overrides import NODES, Override, apply_overrides, read_overrides, source_of

NODE_DEFAULTS = {"client_port": 9401, "peer_port": 9501, "http_port": 9601, "data": "data"}
"""The values of a node's required keys if there is no file."""
DEVELOPMENT = {
    "cluster": "dev",
    "console": True,
    NODES: [{**NODE_DEFAULTS, "id": 1, "kafka_port": 9092, "amqp_port": 5672, "sqs_port": 9324, "data": "data/dev"}],
}
"""The configuration of ``raftmq serve --dev``."""
_NO_BREAK_SPACE = re.compile(r"""(?:[ -]*|[^#"']*?:)\xa0""")
"""Matches a line up to a no-break space in its indentation or after a key, as in text copied from a web page."""


def load(path: Path | str, options: Sequence[str] = ()) -> ClusterConfig:
    """Read a file, apply the ``RAFTMQ_CFG_*`` variables and the ``KEY=VALUE`` `options`, and check the result.

    The default file may be missing if the overrides list the nodes. Raises ConfigError, whose text names the file, the
    key and what to do.
    """
    file = Path(path)
    overrides = read_overrides(os.environ, options, parse_yaml)
    lists_nodes = any(override.key == (NODES,) or override.node_id is not None for override in overrides)
    if lists_nodes and file == DEFAULT_CONFIG and not file.exists():
        document = apply_overrides({}, overrides, adds_nodes=True)
        return _validate(_with_node_defaults(document), overrides, "the configuration", Path.cwd())
    document = apply_overrides(_document(read(file), str(path)), overrides, adds_nodes=False)
    return _validate(document, overrides, str(path), file.resolve().parent)


def load_development(options: Sequence[str] = ()) -> ClusterConfig:
    """Return the configuration of a single development node, with the same overrides as ``load``."""
    overrides = read_overrides(os.environ, options, parse_yaml)
    document = apply_overrides(DEVELOPMENT, overrides, adds_nodes=False)
    return _validate(document, overrides, "the configuration", Path.cwd())


def _with_node_defaults(document: dict[str, Any]) -> dict[str, Any]:
    nodes = document[NODES]
    if not isinstance(nodes, list):
        return document
    return document | {NODES: [NODE_DEFAULTS | node if isinstance(node, dict) else node for node in nodes]}


def read(file: Path, hint: str = "name one with --config") -> str:
    """Read the text of a file. Raises ConfigError, with `hint` if the file does not exist."""
    try:
        return file.read_text(encoding="utf-8")
    except OSError as error:
        hint = hint if isinstance(error, FileNotFoundError) else "check its permissions"
        raise ConfigError(str(file), [f"{error.strerror or error}; {hint}"]) from error
    except UnicodeDecodeError as error:
        raise ConfigError(str(file), [f"not UTF-8 text: {error.reason} at byte {error.start}"]) from error


def parse(text: str, *, source: str = "cluster.yml", base: Path | None = None) -> ClusterConfig:
    """Parse and check the text of a file. Relative paths in it are relative to `base`. Raises ConfigError."""
    return _validate(_document(text, source), (), source, base or Path.cwd())


def parse_yaml(text: str) -> object:
    """Parse YAML strictly. Raises ValueError, whose text begins with the line and column if they are known."""
    try:
        # This is a SafeLoader. The lint rule against yaml.load is about loaders that can build arbitrary objects.
        return yaml.load(text, Loader=_StrictLoader)  # noqa: S506
    except yaml.MarkedYAMLError as error:
        for number, line in enumerate(text.split("\n"), 1):
            if match := _NO_BREAK_SPACE.match(line):
                problem = "this is a no-break space (U+00A0): replace it with an ordinary space"
                raise ValueError(f"line {number}, column {match.end()}: {problem}") from error
        mark = error.problem_mark or error.context_mark
        where = f"line {mark.line + 1}, column {mark.column + 1}: " if mark else ""
        raise ValueError(f"{where}{error.problem or error.context}") from error
    except (yaml.YAMLError, TypeError) as error:  # TypeError: a list as a key
        raise ValueError(str(error)) from error


def _document(text: str, source: str) -> dict[str, Any]:
    try:
        document = parse_yaml(text)
    except ValueError as error:
        raise ConfigError(source, [str(error)]) from error
    if not isinstance(document, dict):
        raise ConfigError(source, ["the file must be a mapping with the keys 'cluster' and 'nodes'"])
    return document


def _validate(document: Mapping[str, Any], overrides: Sequence[Override], source: str, base: Path) -> ClusterConfig:
    try:
        return ClusterConfig.model_validate(document, context={"base": base})
    except ValidationError as error:
        lines = []
        for detail in error.errors():
            set_by = source_of(detail["loc"], document, overrides)
            lines += [f"{line} (set by {set_by})" if set_by else line for line in explain(detail, ClusterConfig)]
        raise ConfigError(source, lines) from error


def compose(text: str) -> yaml.Node | None:
    """Parse the text to YAML nodes, which have line numbers. Raises yaml.YAMLError."""
    return yaml.compose(text, Loader=_StrictLoader)


def dump(config: ClusterConfig) -> str:
    """Format `config` as the text of a file. ``parse`` reads the same configuration from it."""
    return yaml.safe_dump(config.model_dump(exclude_none=True), sort_keys=False, allow_unicode=True)


MERGE = "tag:yaml.org,2002:merge"


class _StrictLoader(yaml.SafeLoader):
    """A SafeLoader that refuses duplicate keys, of which YAML would silently keep the last. It also refuses deeper
    nesting than any configuration has, because the time for parsing grows with the square of the depth."""

    DEPTH_MAX = 20
    MERGED_MAX = 1_000
    """The maximum number of keys in a mapping, including merged ones. Nested merges could otherwise create any number.
    """
    _depth = 0

    def __init__(self, stream: str) -> None:
        super().__init__(stream)
        self._flattened: set[yaml.MappingNode] = set()

    def compose_node(self, parent: yaml.Node | None, index: Any) -> Any:  # versions of the stubs differ in it
        if self._depth >= self.DEPTH_MAX:
            mark = self.peek_event().start_mark  # type: ignore[no-untyped-call]
            raise yaml.composer.ComposerError(None, None, "the YAML is nested too deeply", mark)
        self._depth += 1
        node = super().compose_node(parent, index)
        self._depth -= 1
        return node

    def flatten_mapping(self, node: yaml.MappingNode) -> None:
        """Resolve the YAML merge keys (``<<: *name``) of a mapping, rejecting duplicate keys and oversized results.

        PyYAML calls this before it builds a mapping, and again for each mapping that merges it. Duplicates are checked
        only in the first call, when the mapping has only the keys that the file lists in it.
        """
        if node not in self._flattened:
            self._flattened.add(node)
            self._refuse_doubles(node)
        super().flatten_mapping(node)
        if len(node.value) > self.MERGED_MAX:
            raise yaml.constructor.ConstructorError(
                None, None, "this mapping merges too many keys with '<<'", node.start_mark
            )

    def _refuse_doubles(self, node: yaml.MappingNode) -> None:
        seen = set()
        for key_node, _ in node.value:
            if key_node.tag == MERGE:
                continue
            key = self.construct_object(key_node, deep=True)
            if isinstance(key, Hashable) and key in seen:
                raise yaml.constructor.ConstructorError(
                    None, None, f"the key '{key}' appears twice", key_node.start_mark
                )
            seen.add(key)


def _as_people_read_it(loader: _StrictLoader, node: yaml.ScalarNode) -> int | float:
    """Parse a YAML number, and reject the forms that YAML 1.1 reads differently than users expect, such as ``010``
    (octal 8) and ``7:04:41`` (25481 in base 60).
    """
    text = str(node.value)
    build = yaml.SafeLoader.construct_yaml_float if node.tag.endswith("float") else yaml.SafeLoader.construct_yaml_int
    value: int | float = build(loader, node)
    digits = text.replace("_", "").lstrip("+-")
    if ":" in text:
        advice = "write a number without colons"
    elif digits.isdecimal() and int(digits) != abs(value):
        advice = f"write {int(text)}, or {value} if that is meant"
    else:
        return value
    raise yaml.constructor.ConstructorError(
        None, None, f"YAML reads {text} as {value}: {advice}; for a string, write '{text}' in quotes", node.start_mark
    )


for _kind in ("int", "float"):
    _StrictLoader.add_constructor(f"tag:yaml.org,2002:{_kind}", _as_people_read_it)


def explain(detail: ErrorDetails, root: type[BaseModel]) -> list[str]:
    """Describe a validation error of the model `root`, in lines that begin with the key's path."""
    location = detail["loc"]
    if not location:  # from _check_relations: its lines begin with the path already
        return str(detail["ctx"]["error"]).splitlines()
    path = ""
    for step in location:
        if step == "[key]":
            continue
        path += f"[{step}]" if isinstance(step, int) and not path.endswith("peer_overrides") else f".{step}"
    path = path.removeprefix(".")
    if detail["type"] == "extra_forbidden":
        return [f"{path}: unknown key; {suggestion(str(location[-1]), keys_of(section_at(root, location[:-1])))}"]
    if detail["type"] == "missing":
        return [f"{path}: this key is required"]
    if detail["type"] == "value_error":
        return [f"{path}: {detail['ctx']['error']}"]
    if detail["type"] in ("model_type", "dict_type"):
        return [f"{path}: {_format_value(detail['input'])} should be a mapping"]
    message = detail["msg"].removeprefix("Input ")
    return [f"{path}: {_format_value(detail['input'])} {message}" if message != detail["msg"] else f"{path}: {message}"]


def _format_value(value: object) -> str:
    """Format a shortened `value` for an error message. With aliases, a few lines of YAML can expand to more than fits
    in memory.
    """
    short = reprlib.Repr()
    short.maxstring = short.maxlong = short.maxother = 100
    return short.repr(value)

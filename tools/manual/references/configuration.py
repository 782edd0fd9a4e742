"""Generates the references of ``cluster.yml`` and of the settings of topics and queue groups."""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

from pydantic.fields import FieldInfo

from raftmq.config import models
from raftmq.config.listeners import ListenerEntry
from raftmq.config.token_issuers import ConsoleLogin, RoleGrant, TokenRoles
from raftmq.settings import QUEUE_GROUP_SETTINGS, TOPIC_SETTINGS
from tools.manual.markdown import escape, page, replace_links, table

SECTIONS: dict[str, type[models.Model]] = {
    "Top level": models.ClusterConfig,
    "`nodes`": models.NodeEntry,
    "`nodes.listeners.NAME`": ListenerEntry,
    "`defaults`": models.Defaults,
    "`timeouts`": models.Timeouts,
    "`limits`": models.Limits,
    "`tiered_storage`": models.TieredStorage,
    "`tls`": models.Tls,
    "`permissions`": models.Permissions,
    "`permissions.tokens`": models.TokenIssuer,
    "`permissions.tokens.roles`": TokenRoles,
    "`permissions.tokens.roles.grants`": RoleGrant,
    "`permissions.tokens.console`": ConsoleLogin,
}


def keys_page() -> str:
    blocks = [
        "# Keys of cluster.yml",
        "Times are in milliseconds, and sizes in bytes. "
        "[Configuration](../operate/configuration.md) explains how to "
        "check and change the file.",
    ]
    for title, model in SECTIONS.items():
        meanings = dict(attribute_docstrings(model))
        rows = [
            (f"`{key}`<br>{_default(field)}", f"{escape(meanings[key])} {_range(field)}")
            for key, field in model.model_fields.items()
        ]
        blocks += [f"## {title}", table(("Key and default", "Meaning"), rows)]
    return page(blocks)


def settings_page() -> str:
    blocks = [
        "# Settings of topics and queue groups",
        "## Topics",
        "Set these with `raftmq topic create` or `raftmq topic alter`, as in `raftmq topic alter orders retention=7d`.",
        TOPIC_SETTINGS.table(),
        "## Queue groups",
        "Set these with `raftmq queue set`, as in `raftmq queue set orders packing attempts_max=3`.",
        QUEUE_GROUP_SETTINGS.table(),
    ]
    return replace_links(page(blocks), lambda link: f"../build/{link}")  # Help texts link to bare page names.


def attribute_docstrings(model: type) -> Iterator[tuple[str, str]]:
    """Yield the name and docstring of each documented attribute. Python does not keep them at run time."""
    [definition] = ast.parse(inspect.getsource(model)).body
    assert isinstance(definition, ast.ClassDef)
    for pair in pairwise(definition.body):
        match pair:
            case ast.AnnAssign(target=ast.Name(name)), ast.Expr(ast.Constant(str(docstring))):
                yield name, inspect.cleandoc(docstring)


def _default(field: FieldInfo) -> str:
    if field.is_required():
        return "required"
    match field.default:
        case bool(value):
            return f"`{str(value).lower()}`"
        case int(value) if value and value % models.MIB == 0:
            return f"`{value}` ({value // models.MIB:,}&nbsp;MiB)"
        case int() | str() | Path() if field.default != "":
            return f"`{field.default}`"
    return ""


def _range(field: FieldInfo) -> str:
    low, high = (next((getattr(m, name) for m in field.metadata if hasattr(m, name)), None) for name in ("ge", "le"))
    if low is not None and high is not None:
        return f"The range is {low:,} to {high:,}."
    return f"The minimum is {low:,}." if low else ""

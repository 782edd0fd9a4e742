"""Generates the reference of chaos experiment files, with all workloads, faults and properties."""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Collection
from typing import Any, Literal, cast, get_args, get_origin

from pydantic import BaseModel
from pydantic.fields import FieldInfo

from raftmq.testing.chaos import experiment, fault_schema
from raftmq.testing.chaos.application.schema import ApplicationPlan, ProcessPlan, QueuePlan
from raftmq.testing.history import properties
from raftmq.testing.history.properties.recovery_limits import Bounds
from tools.manual.markdown import escape, page, table

PAGE = "docs/reference/chaos-experiments.md"
SECTIONS: dict[str, type[BaseModel]] = {
    "Top level": experiment.Experiment,
    "`cluster`": experiment.ClusterPlan,
    "`application`": ApplicationPlan,
    "`application.processes`": ProcessPlan,
    "`application.queues`": QueuePlan,
    "`bounds`": experiment.BoundsPlan,
    "`minimum`": experiment.Minimum,
}


def reference_page() -> str:
    blocks = [
        "# Chaos experiment files",
        "A duration can have a unit, as in `500ms`, `5s`, `15m` or `2h`. A plain number is in seconds, or in "
        "milliseconds if its key ends in `_ms`. [The guide](../build/chaos.md) explains how to "
        "write an experiment.",
    ]
    for title, model in SECTIONS.items():
        blocks += [f"## {title}", _prose(model.__doc__), _keys(model)]
    blocks.append("## Workloads")
    for name, model in experiment.VARIANTS["workloads"].items():
        brought = ", ".join(f"`{one}`" for one in experiment.workload_properties(cast(Any, model)(workload=name)))
        blocks += [f"### Workload `{name}`", _prose(model.__doc__), _keys(model, {"workload"})]
        blocks.append(f"With its defaults, it adds the properties {brought}." if brought else "")
    blocks += ["## Faults", "Every fault has these keys.", _keys(fault_schema.Timed), "These are the keys of `repeat`."]
    blocks += [
        _keys(fault_schema.Repeat),
        "A fault with a `target` also has these keys.",
        _keys(fault_schema.Targeted, _TIMING),
    ]
    for name, model in experiment.VARIANTS["faults"].items():
        blocks += [
            f"### Fault `{name}`",
            _prose(model.__doc__),
            _keys(model, {"fault", "topic", "partition", *_TIMING}),
        ]
    rows = [
        (f"`{check.name}`", "yes" if check.name in experiment.DEFAULT_CHECKS else "", _prose(check.description))
        for check in properties.all_checks(Bounds())
    ]
    return page([*blocks, "## Properties", table(("Property", "Default", "Statement"), rows)])


_TIMING = set(fault_schema.Timed.model_fields)


def _keys(model: type[BaseModel], without: Collection[str] = ()) -> str:
    rows = [
        (f"`{key}`<br>{_default(field)}", f"{_prose(field.description, in_cell=True)} {_choices(field.annotation)}")
        for key, field in model.model_fields.items()
        if key not in without
    ]
    return table(("Key and default", "Meaning"), rows)


def _default(field: FieldInfo) -> str:
    if field.is_required():
        return "required"
    return f"`{json.dumps(field.default).strip(chr(34))}`" if isinstance(field.default, int | float | str) else ""


def _choices(annotation: Any) -> str:
    words = ", ".join(f"`{word}`" for word in _words(annotation))
    return f"Values: {words}." if words else ""


def _words(annotation: Any) -> list[str]:
    if get_origin(annotation) is Literal:
        return list(get_args(annotation))
    return [word for part in get_args(annotation) for word in _words(part)]


def _prose(docstring: str | None, *, in_cell: bool = False) -> str:
    text = escape(inspect.cleandoc(docstring or "").replace("``", "`"))
    return re.sub(r"\n- ([\w-]+):", r"<br>`\1`:", text) if in_cell else text

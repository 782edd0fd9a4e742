"""Generates the references of errors and metrics."""

from __future__ import annotations

import inspect
from itertools import groupby

from raftmq.errors import RaftmqError
from raftmq.server.observe.metrics import CATALOGUE
from tools.manual.markdown import escape, page, paragraphs, table


def errors_page() -> str:
    blocks = [
        "# Errors",
        "Every error has a stable reason, such as `UNKNOWN_TOPIC`. Python raises the class of that reason, and gRPC "
        "clients read it from the [trailers](../build/grpc.md#errors). The *outcome* says whether "
        "the request took "
        "effect. This page shows the usual outcome, but an individual error can have another, so always read it from "
        "the error. A *retriable* request may succeed later. The errors are grouped by gRPC status.",
    ]
    errors = sorted(RaftmqError.by_reason.values(), key=lambda error: (error.code, error.reason))
    for code, members in groupby(errors, key=lambda error: error.code):
        blocks.append(f"## Status {code}")
        for error in members:
            blocks += [
                f"### `{error.reason}`",
                paragraphs(inspect.getdoc(error) or ""),
                f"`raftmq.{error.__name__}` · outcome `{error.default_outcome.value}` · "
                + ("retriable" if error.retriable else "not retriable"),
            ]
    return page(blocks)


def metrics_page() -> str:
    rows = [
        (f"`{metric.name}`<br>{metric.kind.value}{_labels(metric.labels)}", escape(metric.help)) for metric in CATALOGUE
    ]
    return page(
        [
            "# Metrics",
            "Each node serves these metrics at `/metrics` on its `http_port`. Counters start with the process. Only a "
            "partition's leader reports its metrics. [Monitoring](../operate/monitoring.md#alerts) "
            "recommends alerts.",
            table(("Metric, type and labels", "Meaning"), rows),
        ]
    )


def _labels(labels: tuple[str, ...]) -> str:
    return f" by {', '.join(f'`{label}`' for label in labels)}" if labels else ""

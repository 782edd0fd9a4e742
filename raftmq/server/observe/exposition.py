"""Renders metrics in the Prometheus text format (version 0.0.4).

A node with 2,000 queues reports over 20,000 series. The Prometheus client library validates, sorts and escapes the
label names again for each of them, which takes about a second in all. This module does that once per metric. A test
checks that both produce the same bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from itertools import accumulate

from prometheus_client.utils import floatToGoString

from raftmq.common.histogram import HistogramSnapshot
from raftmq.server.observe.metrics import Kind, Readings

_number: Callable[[float], str] = floatToGoString


def render_metrics(readings: Readings) -> bytes:
    """Return the text of all metrics that have a value."""
    # Most label values and numbers occur many times. The caches last for one scrape.
    escape = lru_cache(None, typed=True)(_escape_label_value)
    number = lru_cache(None)(_number)
    lines: list[str] = []
    for metric, series in readings:
        help_text = metric.help.replace("\\", r"\\").replace("\n", r"\n")
        lines.append(f"# HELP {metric.name} {help_text}\n# TYPE {metric.name} {metric.kind.value}\n")
        labels, values = zip(*series, strict=True)
        if metric.kind is Kind.HISTOGRAM:
            for label_values, spread in zip(labels, values, strict=True):
                lines += _histogram_lines(metric.name, metric.labels, [*map(escape, label_values)], spread)
        else:  # by column, so that no Python code runs for each series
            columns = [map(escape, column) for column in zip(*labels, strict=True)]
            lines += map(
                _sample_line_formatter(metric.name, metric.labels), map(number, values), *columns, strict=False
            )
    return "".join(lines).encode()


def _sample_line_formatter(name: str, labels: Sequence[str]) -> Callable[..., str]:
    """Return a function that formats one Prometheus sample line, given the sample's value and its escaped
    label values.
    """
    pairs = ",".join(f'{label}="{{{labels.index(label) + 1}}}"' for label in sorted(labels))
    return (name + ("{{" + pairs + "}}" if pairs else "") + " {0}\n").format


def _histogram_lines(
    name: str, labels: Sequence[str], values: Sequence[str], spread: HistogramSnapshot
) -> Iterator[str]:
    """Yield the cumulative buckets, the count and the sum of one series."""
    bucket = _sample_line_formatter(f"{name}_bucket", (*labels, "le"))
    for bound, count in zip((*spread.bounds, "+Inf"), accumulate(spread.counts), strict=True):
        yield bucket(_number(count), *values, bound)
    yield _sample_line_formatter(f"{name}_count", labels)(_number(sum(spread.counts)), *values)
    yield _sample_line_formatter(f"{name}_sum", labels)(_number(spread.total), *values)


def _escape_label_value(label_value: object) -> str:
    return str(label_value).replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")

"""Creates OpenTelemetry spans and propagates trace contexts, for applications that use OpenTelemetry.

Such an application has imported OpenTelemetry before it opens a producer or consumer, so this module never imports it
for others. For them, `find` returns None and the plain classes are used. ``traced`` has the tracing subclasses.

    span of the program ──> "send orders" ──headers of the record──> "process orders" ──> "send invoices" ──> ...

Names, kinds and attributes follow version 1.45 of the semantic conventions for messaging. That version names the system
in ``messaging.system.name``. Spans also have the older ``messaging.system``, which most tools still use.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache
from typing import TYPE_CHECKING, Any, Protocol, cast

from raftmq.client.types import ConsumedBatch, HeaderPairs, Headers, NewRecord
from raftmq.client.values import header_pairs
from raftmq.core.records.batch import RECORD_HEADERS_MAX
from raftmq.errors import RaftmqError
from raftmq.version import __version__

if TYPE_CHECKING:
    from opentelemetry.context import Context
    from opentelemetry.trace import Link, Span, TracerProvider

    class Received(Protocol):
        """A consumed record or a queue message."""

        @property
        def topic(self) -> str: ...
        @property
        def partition(self) -> int: ...
        @property
        def offset(self) -> int: ...
        @property
        def headers(self) -> Sequence[tuple[str, bytes]]: ...


LINKS_MAX = 128
"""OpenTelemetry's default limit on the links of a span."""


def is_tracing() -> bool:
    """Return whether the application uses OpenTelemetry."""
    return "opentelemetry.trace" in sys.modules


def find() -> Tracing | None:
    """Return the shared `Tracing` object, or None if the application does not use OpenTelemetry."""
    return _shared_tracing() if is_tracing() else None


def require_tracing() -> Tracing:
    """Return the shared `Tracing` object, for the classes that only applications with OpenTelemetry get."""
    return _shared_tracing()


@cache
def _shared_tracing() -> Tracing:
    return Tracing()


class Tracing:
    """Creates spans with `provider` or, if that is None, with the application's global provider, even if set later."""

    def __init__(self, provider: TracerProvider | None = None) -> None:
        from opentelemetry import context, propagate, trace

        self.context = context
        self.trace = trace
        self._propagate = propagate
        self._provider = provider
        self._tracer = trace.get_tracer("raftmq", __version__, provider)
        self._work_context_key = context.create_key("raftmq-work")

    def is_idle(self) -> bool:
        """Return whether there is no context to propagate and no provider, as when only a library imported
        OpenTelemetry."""
        is_unset = self._provider is None and isinstance(
            self.trace.get_tracer_provider(), self.trace.ProxyTracerProvider
        )
        return is_unset and not self.context.get_current()

    def _current_work(self) -> tuple[object, HeaderPairs] | None:
        """Return the records that the application is currently processing and the trace headers of their processing
        span, or None.
        """
        return cast("tuple[object, HeaderPairs] | None", self.context.get_value(self._work_context_key))

    # -- headers

    def work_headers(self) -> HeaderPairs:
        """Return the trace headers of the span in which a message is being processed, ignoring spans started inside it.

        If no message is being processed, return the headers of the current context.
        """
        work = self._current_work()
        return self.headers() if work is None else work[1]

    def headers(self, context: Context | None = None) -> HeaderPairs:
        """Return the headers that propagate `context`, or the current context if it is None."""
        carrier: dict[str, str] = {}
        self._propagate.inject(carrier, context)
        return tuple((name, value.encode()) for name, value in carrier.items())

    def extracted(self, headers: HeaderPairs) -> Context:
        """Return the current context, extended with the trace context in `headers`."""
        carrier = {name: value.decode(errors="replace") for name, value in headers}
        return self._propagate.extract(carrier)

    def links(self, records: Sequence[Received]) -> list[Link]:
        """Return links to the spans that sent `records`. Records that were sent in one span share a link."""
        nowhere = self.context.Context()
        links: dict[int, Link] = {}
        for headers in dict.fromkeys(tuple(record.headers) for record in records):
            if headers and len(links) < LINKS_MAX:
                carrier = {name: value.decode(errors="replace") for name, value in headers}
                span = self.trace.get_current_span(self._propagate.extract(carrier, nowhere)).get_span_context()
                if span.is_valid:
                    links[span.span_id] = self.trace.Link(span)
        return list(links.values())

    # -- spans

    def start(
        self,
        operation: str,
        destination: str,
        kind: str,
        attributes: Mapping[str, Any],
        *,
        context: Context | None = None,
        links: Sequence[Link] = (),
        start_time_ns: int | None = None,
    ) -> Span:
        """Start a messaging span. `kind` is PRODUCER, CONSUMER or CLIENT."""
        common = {
            "messaging.system": "raftmq",
            "messaging.system.name": "raftmq",
            "messaging.operation.name": operation,
            "messaging.operation.type": operation,
            "messaging.destination.name": destination,
        }
        return self._tracer.start_span(
            f"{operation} {destination}",
            context,
            self.trace.SpanKind[kind],
            {**common, **attributes},
            links,
            start_time_ns,
        )

    def fail(self, span: Span, error: BaseException) -> None:
        """Mark `span` as failed with `error`. A cancellation does not count as a failure."""
        if isinstance(error, Exception):
            kind = error.reason if isinstance(error, RaftmqError) else type(error).__qualname__
            span.set_attribute("error.type", kind)
            span.record_exception(error)
            span.set_status(self.trace.Status(self.trace.StatusCode.ERROR, f"{type(error).__name__}: {error}"))

    def received(self, records: Sequence[Received], group: str, began_ns: int) -> None:
        """Record a "receive" span for `records` of one partition, which the application asked for at `began_ns`."""
        if not self.is_idle():
            span = self.start(
                "receive",
                records[0].topic,
                "CLIENT",
                _span_attributes(records, group),
                links=self.links(records),
                start_time_ns=began_ns,
            )
            span.end()

    def processing(self, records: Sequence[Received], group: str) -> AbstractContextManager[object]:
        """Return a context manager with the span in which the application processes `records`.

        For one record, the span joins its trace. For several, the span links to their traces.
        """
        work = records[0].topic, records[0].partition, records[0].offset, group
        if self.is_idle() and not any(record.headers for record in records):
            return nullcontext()
        if (present := self._current_work()) is not None and present[0] == work:
            return nullcontext()  # already traced, as with `async with message` in a `QueueWorker.run` handler
        return self._processing_span(records, group, work)

    @contextmanager
    def _processing_span(self, records: Sequence[Received], group: str, work: object) -> Iterator[Span]:
        links = self.links(records)
        around = self.trace.get_current_span().get_span_context()
        context = self.extracted(records[0].headers) if len(records) == 1 else self.context.get_current()
        if around.is_valid and self.trace.get_current_span(context).get_span_context() != around:
            links.append(self.trace.Link(around))
        span = self.start(
            "process", records[0].topic, "CONSUMER", _span_attributes(records, group), context=context, links=links
        )
        context = self.trace.set_span_in_context(span, context)
        token = self.context.attach(
            self.context.set_value(self._work_context_key, (work, self.headers(context)), context)
        )
        try:
            yield span
        except BaseException as error:
            self.fail(span, error)
            raise
        finally:
            self.context.detach(token)
            span.end()


def _span_attributes(records: Sequence[Received], group: str) -> dict[str, Any]:
    first = records[0]
    attributes: dict[str, Any] = {"messaging.destination.partition.id": str(first.partition)}
    if group:
        attributes["messaging.consumer.group.name"] = group
    if len(records) == 1:
        return attributes | record_attributes(first.topic, first.partition, first.offset)
    return attributes | {"messaging.batch.message_count": len(records)}


def record_attributes(topic: str, partition: int, offset: int) -> dict[str, Any]:
    """Return the span attributes that identify a record: its offset, and an id of the form
    ``topic/partition@offset``.
    """
    return {"messaging.message.id": f"{topic}/{partition}@{offset}", "messaging.raftmq.message.offset": offset}


def append_trace_headers(headers: Headers, more: HeaderPairs) -> HeaderPairs:
    """Append the trace headers `more` to a record's `headers`, unless a name clashes or there would be too many."""
    headers = header_pairs(headers)
    names = {name for name, _ in headers}
    if names.intersection(name for name, _ in more) or len(headers) + len(more) > RECORD_HEADERS_MAX:
        return headers
    return (*headers, *more)


def with_context(headers: Headers) -> HeaderPairs:
    """Return `headers` plus the trace headers of the current context. Repeated calls in one context add the same
    headers.
    """
    tracing = find()
    return header_pairs(headers) if tracing is None else append_trace_headers(headers, tracing.headers())


def with_headers(records: Sequence[NewRecord], more: HeaderPairs) -> Sequence[NewRecord]:
    """Return the records with `more` headers. Anything that is not a record is left for the encoder to reject."""
    return [
        record._replace(headers=append_trace_headers(record.headers, more)) if isinstance(record, NewRecord) else record
        for record in records
    ]


def with_work(records: Sequence[NewRecord]) -> Sequence[NewRecord]:
    """Add the trace headers of the message being processed to the records that ``ack_and_publish`` publishes.

    A repeated call gives the same records, because nodes reject different records for the same message.
    """
    tracing = find()
    headers = () if tracing is None else tracing.work_headers()
    return with_headers(records, headers) if headers else records


def processing(work: Received | ConsumedBatch[Any], group: str = "") -> AbstractContextManager[object]:
    """Return a context manager that traces the processing of a record, batch or queue message, if tracing is
    enabled.
    """
    tracing = find()
    if tracing is None:
        return nullcontext()
    records = work.records if isinstance(work, ConsumedBatch) else (work,)
    return tracing.processing(records, group or getattr(work, "group", ""))


@contextmanager
def trace_send(
    destination: str, records: Sequence[NewRecord], *, message_id: str = "", is_fixed: bool = False
) -> Iterator[Sequence[NewRecord]]:
    """Trace a block that sends `records`, and yield them with the headers of its span.

    With an application's `message_id`, or with `is_fixed`, the records are left unchanged. The call may be repeated
    from any process, and a partition treats them as different records if a single header differs.
    """
    is_fixed = is_fixed or bool(message_id)
    tracing = find()
    if tracing is None or tracing.is_idle():
        yield records
        return
    attributes: dict[str, Any] = {"messaging.message.id": message_id} if message_id else {}
    if len(records) != 1:
        attributes["messaging.batch.message_count"] = len(records)
    span = tracing.start("send", destination, "CLIENT" if is_fixed else "PRODUCER", attributes)
    try:
        headers = () if is_fixed else tracing.headers(tracing.trace.set_span_in_context(span))
        yield with_headers(records, headers) if headers else records
    except BaseException as error:
        tracing.fail(span, error)
        raise
    finally:
        span.end()

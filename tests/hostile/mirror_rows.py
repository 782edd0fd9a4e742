"""Bad requests about mirrored topics."""

from __future__ import annotations

from collections.abc import Iterator

from raftmq.v1 import admin_pb2, mirrored_queues_pb2, mirrors_pb2
from tests.hostile.node import TOPIC
from tests.hostile.rows import Row, filled, row

MIRRORS = "/raftmq.v1.Mirrors"
INVALID = "INVALID_ARGUMENT"


def mirror_rows() -> Iterator[Row]:
    for method in ("AppendMirrored", "ReportSource", "FenceMirror", "DescribeMirror", "PromoteTopic"):
        name = f"{MIRRORS}/{method}"
        kind = getattr(mirrors_pb2, f"{method}Request")
        yield row(name, "no topic", kind(), INVALID, "topic")
        if "partition" in kind.DESCRIPTOR.fields_by_name:
            yield row(name, "no partition", kind(topic=TOPIC), INVALID, "partition")
            yield row(
                name, "an ordinary topic", filled(kind, {"topic": TOPIC, "partition": 0}), "MIRROR_FENCED", "topic"
            )
    for method in ("DescribeLineage", "DemoteTopic", "DemotePartition", "ReplaceTopic"):
        name = f"{MIRRORS}/{method}"
        kind = getattr(mirrors_pb2, f"{method}Request")
        yield row(name, "no topic", kind(), INVALID, "topic")
        if "epoch" in kind.DESCRIPTOR.fields_by_name:
            yield row(name, "no epoch", kind(topic=TOPIC), INVALID, "epoch")
    for method in ("ListQueuePages", "ReadQueueRange", "BeginQueueCopy", "WriteQueueRange"):
        name = f"{MIRRORS}/{method}"
        kind = getattr(mirrored_queues_pb2, f"{method}Request")
        yield row(name, "no topic", kind(), INVALID, "topic")
        yield row(name, "no partition", kind(topic=TOPIC), INVALID, "partition")
        failure = ("MIRROR_FENCED", "topic") if method.startswith(("Begin", "Write")) else (INVALID, "group")
        yield row(name, "an ordinary topic and no group", filled(kind, {"topic": TOPIC, "partition": 0}), *failure)
    yield row(f"{MIRRORS}/VerifySeals", "no topic", mirrors_pb2.VerifySealsRequest(), INVALID, "topic")
    for what, seal in (("an unknown seal", {"name": "x"}), ("a missing record", {"name": "sqs:seal", "record": 1})):
        signing = mirrors_pb2.SignRecordsRequest(records=[{}], seals=[seal])
        yield row(f"{MIRRORS}/SignRecords", what, signing, INVALID, "seals")
    for what, source in (("a long source", "x" * 513), ("a source with a line end", "a\nb")):
        request = admin_pb2.CreateTopicRequest(name="mirrored", mirror_source=source)
        yield row("/raftmq.v1.Admin/CreateTopic", what, request, INVALID, "mirror_source")

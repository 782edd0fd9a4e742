"""Validates the comparison in a mirror's report, and hides the parts of it that a caller may not see."""

from __future__ import annotations

import re

from raftmq.common.auth.acl_rules import ANY_NAME, Resource
from raftmq.common.auth.permissions import Sees
from raftmq.core.partition.mirror import FINDING_TEXT_MAX, FINDINGS_MAX
from raftmq.errors import InvalidArgument
from raftmq.node.broker.dispatch.request_validation import expect_at_most
from raftmq.v1 import mirrors_pb2

_KIND = re.compile(r"[a-z-]{1,32}")
_HIDDEN = "the details need permission to describe the cluster"


def check_comparison(comparison: mirrors_pb2.Comparison) -> None:
    """Raise InvalidArgument for findings beyond the limits. Unknown fields, which no limit covers, are removed."""
    comparison.DiscardUnknownFields()
    field = "comparison.findings"
    expect_at_most(FINDINGS_MAX, len(comparison.findings), field)
    for finding in comparison.findings:
        if not _KIND.fullmatch(finding.kind):
            raise InvalidArgument("a kind must have 1 to 32 lowercase letters and hyphens", field=field)
        if max(len(finding.text), len(finding.topic), len(finding.group)) > FINDING_TEXT_MAX:
            raise InvalidArgument(f"a text must have at most {FINDING_TEXT_MAX} characters", field=field)


def redact_hidden_names(comparison: mirrors_pb2.Comparison, sees: Sees) -> None:
    """Remove the names that the caller may not describe. Every finding stays, so it still prevents a promotion."""
    if sees(Resource.CLUSTER, ANY_NAME):
        return
    for finding in comparison.findings:
        if finding.topic and not sees(Resource.TOPIC, finding.topic):
            finding.topic = ""
        is_visible = finding.topic and finding.kind != "bindings"
        if finding.text and not (is_visible and (not finding.group or sees(Resource.GROUP, finding.group))):
            finding.text = _HIDDEN
            finding.group = ""

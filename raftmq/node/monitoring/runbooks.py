"""Finds the page of the manual that tells an operator what to do about an alert or a diagnosis."""

from __future__ import annotations

import re

PAGES = (
    (r"tiered object", "docs/operate/tiered-storage.md#lost-objects"),
    (r"^transaction:|are blocked at offset", "docs/build/python.md#transactions"),
    (r"^queue:.* \d[\d,]* dead letter", "docs/build/dead-letters.md"),
    (r"^queue:", "docs/operate/monitoring.md#stuck-queues"),
    (r"^group:", "docs/operate/troubleshooting.md#records-do-not-arrive"),
    (r"^operation_id:", "docs/operate/operating.md#operations"),
    (r"is saturated", "docs/operate/runbooks/saturated-node.md"),
    (r"(are|be) throttled", "docs/operate/back-pressure.md"),
    (r"has lost|(is|are) damaged|reports read errors| halted", "docs/operate/runbooks/damaged-data.md"),
    (r"(the|its) certificate", "docs/operate/runbooks/renew-certificates.md"),
    (r"low disk space|is (nearly )?full", "docs/operate/runbooks/full-disk.md"),
    (r"not (a member|a cluster member|registered)", "docs/operate/runbooks/add-node.md"),
    (
        r"cannot (reach|be heard)|links between|is cut off| silent:|do(es)? not respond|other nodes can reach",
        "docs/operate/runbooks/network-partition.md",
    ),
    (r"no quorum|without a leader|replicas are down", "docs/operate/runbooks/lost-majority.md"),
    (r"keeps falling behind", "docs/operate/monitoring.md#nodes-on-probation"),
    (
        r" down\b|not in (this|a) cluster|in-sync replica|replica out of sync|under-replicated",
        "docs/operate/runbooks/lost-disk.md",
    ),
    (r"lost synced data", "docs/operate/operating.md#disk-snapshots"),
    (r"is slow|has no leader|the clock of| fenced", "docs/operate/monitoring.md#cluster-health"),
    (r"", "docs/operate/troubleshooting.md"),
)
"""A pattern for "SUBJECT: PROBLEM", and the path of its page in the repository. The first match applies.

The problem is recognized by its text, because the nodes report some problems to each other only as sentences.
"""


def page_for(problem: str, subject: str | None = None) -> str:
    """Return the page for a problem. `subject` is the name of the request's or alert's field, such as "queue"."""
    text = f"{subject or 'cluster'}: {problem}"
    return next(page for pattern, page in PAGES if re.search(pattern, text, re.IGNORECASE))

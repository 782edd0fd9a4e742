"""Shows the evidence of a fault in the report."""

from __future__ import annotations

from html import escape
from typing import Any

from raftmq.testing.chaos.raft_roles import RoleProof

_UNITS = {"ms": " (ms)", "s": " (s)"}
_LABELS = {
    "killed": "ids of the killed processes",
    "restarted": "ids of the new processes",
    "processes": "process ids",
    "printed_by": "id of the process that printed it",
    "pid": "process id",
    "states": "process states",
}


def render(fault: dict[str, Any]) -> str:
    """Return the HTML for an entry of the fault log."""
    parts = [f"<p class='word violated'>{escape(fault[key])}</p>" for key in ("violation", "error") if fault.get(key)]
    if "role_proof" in fault:
        parts.append(f"<p>{escape(_describe_role_proof(RoleProof.model_validate(fault['role_proof'])))}</p>")
    if evidence := fault["evidence"]:
        parts.append(f"<details><summary>What was observed</summary>{_format_value(evidence)}</details>")
    return "".join(parts)


def _describe_role_proof(proof: RoleProof) -> str:
    return f"The fault hit node {', '.join(map(str, proof.nodes))}. The nodes' logs show that {proof.seen}."


def _format_value(value: Any) -> str:
    if value is None or value in ("", [], {}):
        return "none"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, dict):
        return _html_list([f"{escape(_key_to_label(str(key)))}: {_format_value(item)}" for key, item in value.items()])
    if isinstance(value, list | tuple):
        items = [*map(_format_value, value)]
        return _html_list(items) if any(isinstance(item, dict) for item in value) else ", ".join(items)
    return escape(str(value))


def _key_to_label(key: str) -> str:
    """Turn a key into words. A number stands for a node, and the name of a file or a process is left as it is."""
    if key.isdigit():
        return f"node {key}"
    if key in _LABELS or not key.isidentifier():
        return _LABELS.get(key, key)
    *words, last = key.split("_")
    return " ".join(words) + _UNITS[last] if words and last in _UNITS else key.replace("_", " ")


def _html_list(items: list[str]) -> str:
    return "<ul>" + "".join(f"<li>{item}</li>" for item in items) + "</ul>"

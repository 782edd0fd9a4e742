"""Writes a verdict as JUnit XML, which CI systems display as test results.

Each property and each fault is a test case, and so is the verdict. FAIL is a failure, INVALID is an error, and
UNAVAILABLE is skipped.
"""

from __future__ import annotations

import re
from pathlib import Path
from xml.etree.ElementTree import Element, ElementTree, SubElement, indent

from raftmq.testing.chaos.verdict import RunOutcome, Verdict

_RESULTS = {
    RunOutcome.PASS: "",
    RunOutcome.FAIL: "failure",
    RunOutcome.INVALID: "error",
    RunOutcome.UNAVAILABLE: "skipped",
}
_NOT_XML = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")
"""Characters that XML cannot hold, such as the escape codes in an application's colored output."""


def write(path: Path, verdict: Verdict) -> None:
    """Write the file and create its directory. Raises OSError."""
    root = Element("testsuites")
    suite = SubElement(root, "testsuite", name=verdict.experiment, time=str(verdict.figures.get("seconds", 0)))

    def add(name: str, result: str, *lines: str) -> None:
        case = SubElement(suite, "testcase", classname=f"chaos.{verdict.experiment}", name=name)
        if result:
            text = _NOT_XML.sub("\ufffd", "\n".join(lines))
            SubElement(case, result, message=text.partition("\n")[0]).text = text

    add("verdict", _RESULTS[verdict.level], *verdict.reasons)
    for judged in verdict.judged:
        if judged.violations:
            add(judged.name, "failure", *judged.evidence, judged.statement)
        elif judged.is_inconclusive:
            add(judged.name, "error", "The result is inconclusive.")
        else:
            add(judged.name, "" if judged.examined else "error", "There was nothing to examine.")
    for fault in verdict.faults:
        name = f"fault {fault['fault'] + 1}: {fault['name']}"
        if fault.get("violation"):
            add(name, "failure", fault["violation"])
        elif fault["fired"]:
            add(name, "", "")
        else:  # a run can pass although a repeating fault missed now and then
            result = "skipped" if verdict.level is RunOutcome.PASS else "error"
            add(name, result, fault.get("error") or "The fault had no measurable effect.")
    suite.set("tests", str(len(suite)))
    for attribute, result in (("failures", "failure"), ("errors", "error"), ("skipped", "skipped")):
        suite.set(attribute, str(len(suite.findall(f"testcase/{result}"))))
    indent(root)
    path.parent.mkdir(parents=True, exist_ok=True)
    ElementTree(root).write(path, encoding="utf-8", xml_declaration=True)

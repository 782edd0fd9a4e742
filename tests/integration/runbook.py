"""Runs the commands of a runbook on a deployment, and compares their output with the page.

A `text` block is the output of the `sh` block before it, and "..." in it stands for anything. A command runs on the
first host, unless it ends with a comment such as "# on mq3".
"""

from __future__ import annotations

import re
import textwrap
from dataclasses import dataclass
from pathlib import PurePosixPath

from tests.integration.deployment import ROOT, Deployment

_PARTS = re.compile(r"^#+ (?P<heading>[^\n]+)|^ *```(?P<language>\w+)\n(?P<code>.*?)^ *```", re.DOTALL | re.MULTILINE)
_REPEATABLE = re.compile(
    r"raftmq (cluster (status|recover$|repair-node)|explain|connection list|verify)|curl|timeout|systemctl stop"
)
"""The commands that an operator repeats until the cluster has reached the state that the page shows."""
_COPIED = {"plan": re.compile(r"--confirm \w+"), "offsets": re.compile(r"--first \d+ --last \d+")}
"""The options that an operator copies from the output of an earlier command."""
_VARYING = (
    (_COPIED["plan"], "--confirm PLAN"),
    (re.compile(r"controller on node \d"), "controller on a node"),
    (re.compile(r"(?<!node )(?<!nodes )(?<!node-)(?<![\w.])\d(?! nodes)[\d.,]*(?: ?[kKMG]B?\b)?"), "#"),
    (re.compile(r"(# \w+)s\b"), r"\1"),
    (re.compile(r"\s+"), " "),
)
"""What differs between runs or terminals: white space, and all numbers except the ids and the count of nodes."""


@dataclass
class Step:
    section: str
    commands: list[str]
    output: str = ""
    has_run: bool = False


def _normalized(text: str) -> str:
    for pattern, replacement in _VARYING:
        text = pattern.sub(replacement, text)
    return text.strip()


def shows(shown: str, output: str) -> bool:
    """Return whether a page's `text` block shows this output."""
    pattern = ".*".join(re.escape(_normalized(part)) for part in shown.split("..."))
    return re.fullmatch(pattern, _normalized(output)) is not None


class Runbook:
    def __init__(self, name: str, deployment: Deployment) -> None:
        self._deployment = deployment
        self.printed: dict[str, str] = {}
        self.steps: list[Step] = []
        self.yaml = ""
        section = ""
        for part in _PARTS.finditer((ROOT / f"docs/operate/runbooks/{name}.md").read_text()):
            if part["heading"]:
                section = part["heading"]
            elif part["language"] == "sh":
                self.steps.append(Step(section, textwrap.dedent(part["code"]).splitlines()))
            elif part["language"] == "yaml":
                self.yaml = textwrap.dedent(part["code"])
            else:
                assert not self.steps[-1].output, f"no command prints {part['code']}"
                self.steps[-1].output = part["code"]

    def follow(self, *sections: str, node: int = 3) -> None:
        """Run the steps of these sections. `node` is the one whose host takes the place of mq3."""
        for section in sections:
            steps = [step for step in self.steps if step.section == section]
            assert steps, f"the section {section} has no commands"
            for step in steps:
                self._take(step, [command.replace("mq3", f"mq{node}") for command in step.commands])

    def _take(self, step: Step, commands: list[str]) -> None:
        def prints_what_the_page_shows() -> bool:
            # A command whose output the page omits must succeed, and the others may report a problem.
            output = "".join(self._run(command, may_fail=bool(step.output)) for command in commands)
            with (self._deployment.logs / "runbook.log").open("a") as log:
                log.write(f"{commands} printed:\n{output}The page shows:\n{step.output}")
            return shows(step.output, output)

        if all(_REPEATABLE.match(command) for command in commands):
            self._deployment.until(prints_what_the_page_shows)
        else:
            assert prints_what_the_page_shows(), (self._deployment.logs / "runbook.log").read_text()[-3000:]
        step.has_run = True

    def _run(self, line: str, *, may_fail: bool) -> str:
        command, _, host = line.partition(" # on mq")
        number = int(host or 1)
        match command.split():
            case ["systemctl", verb, *_, "raftmq"]:
                self._systemctl(verb, number)
                return ""
            case ["scp", *files, target]:
                self._scp(files, target)
                return ""
        for name, options in self.printed.items():
            command = _COPIED[name].sub(options, command)
        output = self._deployment.run(f"cd {ROOT} && {command}" + " || true" * may_fail, number)
        self.printed |= {name: found[0] for name, pattern in _COPIED.items() if (found := pattern.search(output))}
        return output

    def _systemctl(self, verb: str, number: int) -> None:
        assert verb in ("start", "enable", "stop", "disable", "restart")
        if verb in ("stop", "disable", "restart") and self._deployment.is_running(number):
            assert self._deployment.stop(number, "TERM") == 0
        if verb in ("start", "enable", "restart"):
            self._deployment.serve(number)

    def _scp(self, files: list[str], target: str) -> None:
        host, _, directory = target.partition(":")
        number = int(host.removeprefix("mq"))
        for line in self._deployment.run(f"stat -c '%a %n' {' '.join(files)}").splitlines():
            mode, file = line.split()
            copy = directory + PurePosixPath(file).name
            self._deployment.write(number, copy, self._deployment.run(f"cat {file}"))
            self._deployment.run(f"chmod {mode} {copy}", number)

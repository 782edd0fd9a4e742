"""Runs all mutants, slow tests and chaos experiments, and 2,000 simulated seeds: ``make release-check``.

The work is divided into units. Results and logs are kept under a digest of the working tree, so a unit that has passed
is not run again for the same code. A unit that failed or skipped something is.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from hashlib import blake2b
from pathlib import Path
from xml.etree import ElementTree

from raftmq.cli.commands.testing.chaos import ChaosExitCode

ROOT = Path(__file__).parents[1]
SEEDS = 2_000
ATTEMPTS = 3
"""How often an experiment runs at most. Only the verdict INVALID, which is common on a busy machine, is retried."""
CHAOS_COMMANDS = ("failover", "restore", "tiering")
"""The experiments that are commands of their own, and have no file in ``chaos/``."""


@dataclass
class Result:
    """The reasons for everything that a unit failed or skipped. It has passed if there are none."""

    failed: list[str] = field(default_factory=list)
    skipped: list[str] = field(default_factory=list)


Unit = Callable[[Path], Result]
"""Runs a check. It receives a directory of its own for its log and other files."""


def run_module(arguments: Sequence[str | Path], directory: Path) -> tuple[int, str]:
    """Run ``python -m`` with its output in the unit's log, and return the exit code and the output."""
    log = directory / "log.txt"
    with log.open("w") as output:
        command = [sys.executable, "-m", *arguments]
        process = subprocess.run(command, cwd=ROOT, stdout=output, stderr=output, check=False)  # noqa: S603
    return process.returncode, log.read_text(errors="replace")


def run_mutants(directory: Path) -> Result:
    code, output = run_module(["tests.mutants", "--table", "--results", directory / "mutants.json"], directory)
    missed = [line for line in output.splitlines() if line.startswith("MISSED")]
    return Result(failed=missed or [f"exit code {code}"]) if code else Result()


def run_seeds(directory: Path) -> Result:
    file = directory / "sim.json"
    code, _ = run_module(["raftmq", "sim", "--seeds", str(SEEDS), "--resume", "--results", file], directory)
    if not code:
        return Result()
    failures = json.loads(file.read_text())["failed"] if file.exists() else []
    reasons = [f"seed {failure['seed']}: {failure['error']}" for failure in failures]
    return Result(failed=reasons or [f"exit code {code}"])


def run_experiment(arguments: Sequence[str], directory: Path) -> Result:
    """Run ``raftmq chaos``. The verdict must be PASS, and UNAVAILABLE counts as skipped."""
    for _ in range(ATTEMPTS):
        code, output = run_module(["raftmq", "chaos", *arguments], directory)
        if code != ChaosExitCode.INVALID:
            break
    if code == ChaosExitCode.PASS:
        return Result()
    if code == ChaosExitCode.UNAVAILABLE:
        return Result(skipped=[" ".join(output[output.find("UNAVAILABLE") :].split())])
    return Result(failed=[f"INVALID in {ATTEMPTS} attempts" if code == ChaosExitCode.INVALID else f"exit code {code}"])


def run_slow_tests(file: str, directory: Path) -> Result:
    report = directory / "junit.xml"
    report.unlink(missing_ok=True)
    code, _ = run_module(["pytest", "-m", "slow", "--junitxml", report, file], directory)
    result = Result()
    cases = ElementTree.parse(report).iter("testcase") if report.exists() else ()  # noqa: S314  the report is our own
    for case in cases:
        for outcome in case:
            reason = outcome.get("message", "").partition("\n")[0]
            if outcome.tag in ("failure", "error"):
                result.failed.append(f"{case.get('name')}: {reason}")
            elif outcome.tag == "skipped" and outcome.get("type") != "pytest.xfail":
                result.skipped.append(f"{case.get('name')}: {reason}")
    if code and not result.failed:
        result.failed.append(f"exit code {code}")
    return result


def find_slow_files() -> list[str]:
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", "-m", "slow"]
    process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)  # noqa: S603
    if process.returncode:
        sys.exit(f"{process.stdout}{process.stderr}The slow tests cannot be collected.")
    return sorted({line.partition("::")[0] for line in process.stdout.splitlines() if "::" in line})


def find_units(parts: Sequence[str]) -> dict[str, Unit]:
    """Return the units whose names begin with one of `parts`, or all if there are no parts."""
    prefixes = tuple(parts) or ("",)
    units: dict[str, Unit] = {"mutants": run_mutants, "seeds": run_seeds}
    if any(prefix.startswith("slow") or "slow".startswith(prefix) for prefix in prefixes):  # collecting takes long
        for file in find_slow_files():
            units[f"slow/{file.removeprefix('tests/')}"] = partial(run_slow_tests, file)
    for path in sorted(ROOT.glob("chaos/*.yml")):
        units[f"chaos/{path.stem}"] = partial(run_experiment, ["run", str(path)])
    for name in CHAOS_COMMANDS:
        units[f"chaos/{name}"] = partial(run_experiment, [name])
    for prefix in prefixes:
        if not any(name.startswith(prefix) for name in units):
            sys.exit(f"No unit has a name that begins with {prefix!r}. The option --list shows all names.")
    return {name: unit for name, unit in units.items() if name.startswith(prefixes)}


def hash_tree(root: Path) -> str:
    """Return a digest of all files that Git does not ignore, including uncommitted changes."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(command, cwd=root, text=True).split("\0")  # noqa: S603
    digest = blake2b(digest_size=8)
    for name in sorted(set(names)):
        if (root / name).is_file():
            digest.update(name.encode() + b"\0" + blake2b((root / name).read_bytes()).digest())
    return digest.hexdigest()


def run_units(units: Mapping[str, Unit], directory: Path, is_unchanged: Callable[[], bool]) -> dict[str, Result]:
    """Run each unit that has not passed in `directory`, and return the results of all of them."""
    results: dict[str, Result] = {}
    for number, (name, unit) in enumerate(units.items(), 1):
        file = directory / name / "result.json"
        if file.exists() and Result(**json.loads(file.read_text())) == Result():
            results[name] = Result()
            continue
        print(f"[{number}/{len(units)}] {name}", flush=True)
        file.parent.mkdir(parents=True, exist_ok=True)
        results[name] = unit(file.parent)
        if not is_unchanged():
            sys.exit(f"The working tree changed while {name} ran, so its result was discarded.")
        file.write_text(json.dumps(asdict(results[name])))
    return results


def summarize(results: Mapping[str, Result]) -> str:
    lines = [f"SKIPPED {name}: {reason}" for name, result in results.items() for reason in result.skipped]
    lines += [f"FAILED {name}: {reason}" for name, result in results.items() for reason in result.failed]
    passed = sum(result == Result() for result in results.values())
    failed = sum(bool(result.failed) for result in results.values())
    lines.append(f"Units: {passed} passed, {failed} failed, {len(results) - passed - failed} wholly or partly skipped.")
    return "\n".join(lines)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tools.release_check", description=__doc__)
    parser.add_argument(
        "parts",
        nargs="*",
        metavar="PART",
        help="Run only the units whose names begin with this: mutants, seeds, slow, chaos, or more, as in chaos/kill.",
    )
    parser.add_argument("--list", action="store_true", help="Print the names of the units instead of running them.")
    arguments = parser.parse_args()
    units = find_units(arguments.parts)
    if arguments.list:
        print("\n".join(units))
        return 0
    digest = hash_tree(ROOT)
    directory = ROOT / "data/release-check" / digest
    print(f"Logs and results are in {directory}.", flush=True)
    try:
        results = run_units(units, directory, lambda: hash_tree(ROOT) == digest)
    except KeyboardInterrupt:
        sys.exit("The check was interrupted. Run the same command again to resume it.")
    print(summarize(results))
    return int(any(result.failed for result in results.values()))


if __name__ == "__main__":
    sys.exit(main())

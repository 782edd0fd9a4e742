"""Project rules that no linter checks. The layers are import contracts in pyproject.toml, which ``make
verify`` checks."""

from __future__ import annotations

import ast
import re
import subprocess
from collections.abc import Callable, Iterable, Iterator
from graphlib import TopologicalSorter
from pathlib import Path
from typing import Any

import grimp
import pytest

from raftmq.cli.main import VERBS, module_of

ROOT = Path(__file__).parent.parent
PACKAGE = ROOT / "raftmq"
GENERATED = (PACKAGE / "v1", PACKAGE / "internal")

FOR_TESTS = "raftmq.testing.sim"
"""Ports in memory, and what is built of them: modules that only tests have to import."""

IMPURE_MODULES = {
    "asyncio", "concurrent", "contextvars", "datetime", "grpc", "io", "logging", "multiprocessing", "os", "pathlib",
    "queue", "rocksdict", "secrets", "select", "selectors", "signal", "socket", "structlog", "subprocess", "sys",
    "tempfile", "threading", "time", "uuid", "uvloop",
}  # fmt: skip
IMPURE_CALLS = {"open", "print", "input", "hash", "id"}
"""``hash`` and ``id`` differ from run to run; a trace must not."""
UNFINISHED = re.compile(r"\b(?:FIX" + r"ME|TO" + r"DO|X" + r"XX)\b")
"""Put together, so that this file does not find itself."""
UNWANTED_IN_TEXT = re.compile(r"/work/|/home/\w|/root/|\.\./shared|localhost:\d+/|issue #?\d", re.IGNORECASE)
CODE_BLOCK = re.compile(r"^ *```.*?^ *```", re.DOTALL | re.MULTILINE)


def modules(root: Path = PACKAGE) -> list[Path]:
    """Hand-written modules, by path."""
    return [
        path
        for path in sorted(root.rglob("*.py"))
        if not any(generated in path.parents and "_pb2" in path.name for generated in GENERATED)
        and path != PACKAGE / "_version.py"
    ]


def tree(path: Path) -> ast.Module:
    return ast.parse(path.read_text(encoding="utf-8"), str(path))


def name(path: Path) -> str:
    return str(path.relative_to(ROOT))


def breaches(rule: Callable[[Path], object], paths: Iterable[Path]) -> dict[str, object]:
    """What `rule` finds, by module. One test for all of them: thousands take longer to collect than to run."""
    return {name(path): found for path in paths if (found := rule(path))}


@pytest.fixture(scope="module")
def found() -> dict[Callable[[ast.Module], object], dict[str, Any]]:
    """What each rule finds in each module, if anything: parsing them takes longer than all rules together."""
    rules = (unsafe_calls, lacks_docstring, has_code_after_main_guard, imported_names)
    findings: dict[Callable[[ast.Module], object], dict[str, Any]] = {rule: {} for rule in rules}
    for path in modules():
        module = tree(path)
        for rule in rules:
            if finding := rule(module):
                findings[rule][name(path)] = finding
    return findings


def imported(module: ast.AST) -> Iterator[str]:
    for node in ast.walk(module):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def imported_names(module: ast.Module) -> set[str]:
    return set(imported(module))


def dotted(node: ast.expr) -> str:
    """``a.b.c``, as it stands there; empty for anything else."""
    match node:
        case ast.Name(id=known):
            return known
        case ast.Attribute(value=value, attr=attr):
            return f"{inner}.{attr}" if (inner := dotted(value)) else ""
    return ""


def impurities(module: ast.Module) -> list[str]:
    """What a pure module must not have: IO, clocks, threads, event loops, a random generator of its own."""
    found = [f"imports {target}" for target in imported(module) if target.split(".")[0] in IMPURE_MODULES]
    for node in ast.walk(module):
        if isinstance(node, ast.AsyncFunctionDef | ast.Await | ast.AsyncFor | ast.AsyncWith):
            found.append(f"line {node.lineno}: async")
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in IMPURE_CALLS:
            found.append(f"line {node.lineno}: {node.func.id}()")
        if _is_global_random(node):
            found.append(f"line {node.lineno}: global random")  # type: ignore[attr-defined]
    return found


def _is_global_random(node: ast.AST) -> bool:
    """``random.Random`` as a type or ``Random(seed)`` is fine; ``random.random()`` and the like are not."""
    return (
        isinstance(node, ast.Call)
        and isinstance(node.func, ast.Attribute)
        and isinstance(node.func.value, ast.Name)
        and node.func.value.id == "random"
        and not (node.func.attr == "Random" and node.args)
    )


def test_core_package_uses_no_io_clock_or_global_randomness() -> None:
    paths = modules(PACKAGE / "core")
    assert paths
    assert breaches(lambda path: impurities(tree(path)), paths) == {}


@pytest.mark.parametrize(
    "code",
    [
        "import time",
        "from os import path",
        "import asyncio.events",
        "async def f(): ...",
        "random.random()",
        "random.Random()",
        "open('x')",
        "hash(x)",
        "def f():\n    import socket",
    ],
)
def test_core_purity_check_detects_each_violation(code: str) -> None:
    assert len(impurities(ast.parse(code))) >= 1


def test_core_purity_check_allows_a_seeded_or_injected_random_generator() -> None:
    assert (
        impurities(ast.parse("import random\ndef f(rng: random.Random): return rng.random()\nrandom.Random(7)")) == []
    )


RUNS_ITS_INPUT = {"eval", "exec", "compile", "__import__"}
BUILDS_ANY_OBJECT = {"pickle", "cPickle", "_pickle", "marshal", "shelve", "dill", "cloudpickle", "jsonpickle"}


def unsafe_calls(module: ast.Module) -> list[str]:
    """What would let input run code: loaders that build any object, evaluation, shells. A YAML loader has to be named,
    and to be a safe one's class (``_StrictLoader``); ``safe_load`` always is."""
    found = [f"imports {target}" for target in imported(module) if target.split(".")[0] in BUILDS_ANY_OBJECT]
    for node in ast.walk(module):
        if not isinstance(node, ast.Call):
            continue
        called = dotted(node.func)
        given = {word.arg: ast.unparse(word.value) for word in node.keywords if word.arg in ("shell", "Loader")}
        if called in RUNS_ITS_INPUT or called in ("os.system", "os.popen") or given.get("shell", "False") != "False":
            found.append(f"line {node.lineno}: {called}()")
        if called.startswith("asyncio.create_subprocess_shell"):
            found.append(f"line {node.lineno}: {called}()")
        if called == "yaml.load" and given.get("Loader") not in ("yaml.SafeLoader", "_StrictLoader"):
            found.append(f"line {node.lineno}: {called}()")
        if called in ("yaml.full_load", "yaml.unsafe_load", "yaml.load_all"):
            found.append(f"line {node.lineno}: {called}()")
    return found


def test_source_uses_no_eval_pickle_shell_or_unsafe_yaml(found: dict[Any, dict[str, Any]]) -> None:
    assert found[unsafe_calls] == {}


@pytest.mark.parametrize(
    "code",
    [
        "import pickle",
        "from marshal import loads",
        "eval(text)",
        "exec(text)",
        "os.system(text)",
        "subprocess.run(text, shell=True)",
        "await asyncio.create_subprocess_shell(text)",
        "yaml.load(text)",
        "yaml.load(text, Loader=yaml.Loader)",
        "yaml.unsafe_load(text)",
    ],
)
def test_unsafe_call_check_detects_each_violation(code: str) -> None:
    assert len(unsafe_calls(ast.parse(code))) >= 1


def lacks_docstring(module: ast.Module) -> bool:
    return not ast.get_docstring(module)


def test_every_module_has_a_docstring(found: dict[Any, dict[str, Any]]) -> None:
    assert found[lacks_docstring] == {}


def has_code_after_main_guard(module: ast.Module) -> bool:
    """What stands behind ``if __name__ == "__main__"`` is not defined yet when the program runs."""
    return any(isinstance(node, ast.If) and "'__main__'" in ast.unparse(node.test) for node in module.body[:-1])


def test_main_guard_is_the_last_statement_of_its_module(found: dict[Any, dict[str, Any]]) -> None:
    assert found[has_code_after_main_guard] == {}


def test_every_module_is_imported_by_another(found: dict[Any, dict[str, Any]]) -> None:
    """A module that nobody imports is dead, or was forgotten."""
    used = set(map(module_of, VERBS)).union(*found[imported_names].values())
    entry_points = {
        "raftmq",
        "raftmq.__main__",
        "raftmq.blocking",
        "raftmq.pytest_plugin",
        "raftmq.sim",
        "raftmq.testing.chaos.application.traced_node",
        "raftmq.testing.chaos.faulty_node",
        "raftmq.testing.chaos.workloads.worker_process",
        "raftmq.testing.conformance.program",
    }
    names = {".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__") for path in modules()}
    packages_of = {".".join(target.split(".")[:depth]) for target in used for depth in range(1, target.count(".") + 1)}
    unused = names - used - packages_of - entry_points
    for path in modules(ROOT / "tests"):
        text = path.read_text(encoding="utf-8")
        if any(module.rpartition(".")[2] in text for module in unused):  # parsing takes long
            unused -= {target for target in imported(ast.parse(text)) if target.startswith(FOR_TESTS)}
    assert sorted(unused) == []


def test_no_test_module_is_imported() -> None:
    """What tests share belongs in ``tests/support``, or in a helper module beside them."""
    imports = re.compile(r"^ *from (?:tests[\w.]*|\.*)\.test_\w+ import", re.MULTILINE)
    assert breaches(lambda path: imports.findall(path.read_text(encoding="utf-8")), modules(ROOT / "tests")) == {}


def tracked() -> list[Path]:
    """Files that git knows, or would add; without git, none."""
    listed = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard"],
        cwd=ROOT, capture_output=True, text=True, check=False,
    )  # fmt: skip
    return [ROOT / line for line in listed.stdout.splitlines() if (ROOT / line).is_file()]


def test_repository_has_no_unfinished_work_markers() -> None:
    texts = [path for path in tracked() if path.suffix in (".py", ".md", ".proto", ".toml", ".yml", ".sh")]
    assert [name(path) for path in texts if UNFINISHED.search(path.read_text(encoding="utf-8"))] == []


def test_repository_has_no_local_paths_or_issue_numbers() -> None:
    documents = [path for path in tracked() if path.suffix in (".md", ".proto", ".yml", ".toml", ".py")]
    found = [
        f"{name(path)}: {match.group()}"
        for path in documents
        if path != Path(__file__)
        for match in UNWANTED_IN_TEXT.finditer(path.read_text(encoding="utf-8"))
    ]
    assert found == []


def test_docs_never_say_to_install_an_unpublished_package_name() -> None:
    """Anyone could publish a package under that name."""
    by_name = re.compile(r"""(?:pipx? install|uv add|uv tool install|uvx|poetry add)(?: -\S+)* ['"]?raftmq""")
    texts = [path for path in tracked() if path.suffix in (".md", ".py", ".sh", ".tsx", ".yml") or not path.suffix]
    assert [name(path) for path in texts if by_name.search(path.read_text(encoding="utf-8", errors="replace"))] == []


def test_every_file_path_mentioned_in_the_docs_exists() -> None:
    """By their path from the top, from the package or from the document; in a table, by the name alone."""
    paths = [name(path) for path in tracked()]
    missing = [
        f"{name(document)}: {file}"
        for document in tracked()
        if document.suffix == ".md"
        for file in re.findall(r"`([\w/]+\.(?:py|proto|md))`", document.read_text(encoding="utf-8"))
        if not any(f"/{path}".endswith(f"/{file}") for path in paths)
    ]
    assert missing == []


def test_markdown_links_point_to_existing_files_and_headings() -> None:
    wrong = []
    for document in tracked():
        if document.suffix != ".md":
            continue
        for link in re.findall(r"\]\((?!\w+:)([^)\s]+)\)", CODE_BLOCK.sub("", document.read_text(encoding="utf-8"))):
            file, _, heading = link.partition("#")
            target = document.parent / file if file else document
            if not target.exists() or (heading and heading not in headings(target)):
                wrong.append(f"{name(document)}: {link}")
    assert wrong == []


def headings(document: Path) -> set[str]:
    """As links write them."""
    titles = re.findall(r"^#+ (.+)$", CODE_BLOCK.sub("", document.read_text(encoding="utf-8")), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles}


def test_no_tracked_file_is_larger_than_256_kib() -> None:
    """Data, caches and environments are ignored by git; nothing large is tracked. The archive of a release's data may
    have 1 MiB."""
    archives = set(ROOT.glob("tests/integration/testdata/release-*.tar.xz"))
    large = [name(path) for path in tracked() if path.stat().st_size > (1024 if path in archives else 256) * 1024]
    assert large == []


@pytest.fixture(scope="module")
def imports() -> grimp.ImportGraph:
    """All imports, including those in functions and those for type checking."""
    graph = grimp.build_graph("raftmq", cache_dir=None)
    # The README of core/metadata explains its one exception.
    image = "raftmq.core.metadata.image"
    for feature in graph.find_upstream_modules(image) & graph.find_children("raftmq.core.metadata"):
        if graph.direct_import_exists(importer=feature, imported=image):
            graph.remove_import(importer=feature, imported=image)
    return graph


@pytest.mark.parametrize(
    "package",
    ["cli", "client", "common", "config", "core", "definitions", "health", "mirror", "node", "protocols", "server"],
)
def test_a_package_has_no_import_cycle_even_for_type_checking(imports: grimp.ImportGraph, package: str) -> None:
    members = imports.find_descendants(f"raftmq.{package}")
    edges = {member: imports.find_modules_directly_imported_by(member) & members for member in members}
    assert any(edges.values())
    TopologicalSorter(edges).prepare()  # raises CycleError, which names the modules of the cycle

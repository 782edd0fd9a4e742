"""The modules of the client import each other without cycles."""

import ast
from collections.abc import Iterator
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

import raftmq.client

pytestmark = pytest.mark.extended

PACKAGE = Path(raftmq.client.__file__).parent
MODULES = {
    ".".join(("raftmq.client", *path.relative_to(PACKAGE).with_suffix("").parts)).removesuffix(".__init__"): path
    for path in PACKAGE.rglob("*.py")
}


def imported_modules(path: Path) -> Iterator[str]:
    """Yield every module that `path` imports, also inside functions and under ``TYPE_CHECKING``."""
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.module is not None
            assert not node.level, f"{path} has a relative import"
            for alias in node.names:
                submodule = f"{node.module}.{alias.name}"
                yield submodule if submodule in MODULES else node.module


def test_the_client_has_no_import_cycle():
    graph = {module: MODULES.keys() & imported_modules(path) for module, path in MODULES.items()}
    assert "raftmq.client.queue_message" in graph["raftmq.client.queue"]
    TopologicalSorter(graph).prepare()  # raises CycleError, which names the modules of the cycle

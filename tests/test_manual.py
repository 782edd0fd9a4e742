"""The manual's links lead somewhere, and its references are complete. ``make docs`` also checks anchors."""

from __future__ import annotations

import ast
import inspect
import re
import shlex
import subprocess
import textwrap
from collections.abc import Iterator
from dataclasses import fields
from itertools import groupby, takewhile
from pathlib import Path
from types import ModuleType

import pytest

import raftmq.blocking
import raftmq.client
import raftmq.sim
from raftmq.cli.exit_codes import ExitCode
from raftmq.config import loader, models
from raftmq.server import main as server
from raftmq.settings import QUEUE_GROUP_SETTINGS, QueueSettings, TopicSettings
from tools.manual import ROOT, markdown, references, sources
from tools.manual.navigation import configuration, pages_in
from tools.manual.references import grpc_api
from tools.manual.references.commands import all_commands
from tools.manual.references.configuration import SECTIONS, attribute_docstrings
from tools.manual.sources import BrokenLinks, collect

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def generated() -> dict[str, str]:
    return references.generate()


def test_every_cluster_yml_key_is_documented() -> None:
    assert set(SECTIONS.values()) == {
        model for model in models.Model.__subclasses__() if model.__module__.startswith("raftmq.config.")
    }
    for model in SECTIONS.values():
        assert set(dict(attribute_docstrings(model))) == set(model.model_fields), model


def test_committed_references_are_current(generated: dict[str, str]) -> None:
    committed = references.committed()
    outdated = [path for path in sorted({*committed, *generated}) if committed.get(path) != generated.get(path)]
    assert outdated == [], "run `make references`"


def test_manual_site_has_every_page_and_no_broken_link(generated: dict[str, str]) -> None:
    navigation = set(pages_in(configuration()["nav"]))
    assert set(generated) <= navigation
    assert b"(../reference/errors.md)" in collect(navigation)["docs/operate/troubleshooting.md"]


def test_references_have_every_exit_code_command_and_method(generated: dict[str, str]) -> None:
    codes = {int(code) for code in re.findall(r"^\| (\d+) \|", generated["docs/reference/exit-codes.md"], re.MULTILINE)}
    assert codes >= {*ExitCode, server.EXIT_STORAGE_FAILED, server.EXIT_NOT_YET, server.EXIT_REFUSED}
    assert "### raftmq topic create\n" in generated["docs/reference/commands.md"]
    for file in grpc_api.files():
        methods = [f" {service.name}.{method.name}\n" for service in file.service for method in service.method]
        assert [method for method in methods if method not in generated[grpc_api.page_of(file.name)]] == []


def test_python_reference_has_signatures_inherited_methods_and_fields(generated: dict[str, str]) -> None:
    client = generated["docs/reference/python/client.md"]
    assert "### Producer.send\n\n```python\nasync def send(" in client
    assert "### GroupConsumer.batches\n" in client
    assert "| `offset: int` |" in generated["docs/reference/python/types.md"]


ONLY_RAISE_ADVICE = {f"{kind}Consumer.{method}" for kind in ("", "Blocking") for method in ("run", "handled_by")}
"""These exist only to tell the caller that a handler needs a consumer group."""


def python_sections(generated: dict[str, str], *pages: str) -> dict[str, str]:
    """Return the text of each section on these pages of the Python reference, by its heading."""
    text = "".join(generated[f"docs/reference/python/{page}.md"] for page in pages)
    _, *parts = re.split(r"^## (.+)$", text, flags=re.MULTILINE)
    return dict(zip(parts[::2], parts[1::2], strict=True))


def own_members(value: object) -> set[str]:
    """Return the public attributes that raftmq's source gives a class."""
    bases = (
        [base for base in inspect.getmro(value) if base.__module__.startswith("raftmq.")]
        if inspect.isclass(value)
        else []
    )
    return {name for base in bases for name in vars(base) if not name.startswith("_")}


@pytest.mark.parametrize(
    ("module", "pages"),
    [
        (raftmq, ("client", "administration", "types")),
        (raftmq.client, ("client", "administration", "types")),
        (raftmq.blocking, ("blocking",)),
        (raftmq.sim, ("simulator",)),
    ],
    ids=["raftmq", "client", "blocking", "sim"],
)
def test_python_reference_has_every_public_name_with_its_members(
    generated: dict[str, str], module: ModuleType, pages: tuple[str, ...]
) -> None:
    sections = python_sections(generated, *pages)
    names = set(module.__all__) - {"__version__", "blocking", "errors"}
    assert names - set(sections) == set()
    missing = [
        f"{name}.{member}"
        for name in sorted(names)
        for member in own_members(getattr(module, name))
        if not re.search(rf"^(### {name}\.{member}$|\| `{member}\b)", sections[name], re.MULTILINE)
    ]
    assert set(missing) <= ONLY_RAISE_ADVICE


def test_error_reference_has_every_public_error_class(generated: dict[str, str]) -> None:
    errors = {
        name
        for name, value in vars(raftmq.errors).items()
        if inspect.isclass(value) and issubclass(value, raftmq.RaftmqError)
    }
    documented = re.findall(r"^`raftmq\.(\w+)` ", generated["docs/reference/errors.md"], re.MULTILINE)
    assert {name for name in errors - set(documented) if not name.startswith("_")} <= set(
        python_sections(generated, "types")
    )


def test_python_reference_has_the_types_that_only_signatures_name(generated: dict[str, str]) -> None:
    sections = python_sections(generated, "types")
    assert "type Duration = int | timedelta" in sections["Duration"]
    assert "| `silent" in sections["Survey"]


def test_the_readme_links_to_no_python_source() -> None:
    assert re.findall(r"\]\((\S+\.py)\)", (ROOT / "README.md").read_text("utf-8")) == []


def test_the_settings_reference_has_every_setting(generated: dict[str, str]) -> None:
    page = generated["docs/reference/settings.md"]
    names = [field.name for settings in (TopicSettings, QueueSettings) for field in fields(settings)]
    assert [name for name in names if f"| `{name}` |" not in page] == []


def code_blocks(language: str) -> list[tuple[str, str]]:
    """Return the page and text of the manual's code blocks in one language."""
    return [
        (page.name, textwrap.dedent(block))
        for page in (ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md")))
        for block in re.findall(rf"```{language}\n(.*?)^ *```", page.read_text("utf-8"), re.DOTALL | re.MULTILINE)
    ]


def test_every_python_block_in_the_manual_compiles() -> None:
    blocks = code_blocks("python")
    assert blocks
    for page, block in blocks:
        compile(block, page, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)


def commands_in(line: str) -> Iterator[list[str]]:
    """Yield the arguments of each `raftmq` command in a line of shell code."""
    lexer = shlex.shlex(line, posix=True, punctuation_chars="|&;()<>")
    lexer.whitespace_split = True
    for is_separator, words in groupby(lexer, lambda word: word in ("|", "||", "&&", ";", "do")):
        program, *arguments = words
        if not is_separator and program.rpartition("/")[2] == "raftmq":
            yield arguments


def mistakes_in(arguments: list[str]) -> list[str]:
    """Return the subcommand, options and settings in a `raftmq` command that do not exist or are invalid."""
    name = "raftmq"
    rest = list(takewhile(lambda word: word != "--", arguments))
    while rest and f"{name} {rest[0]}" in all_commands():
        name = f"{name} {rest.pop(0)}"
    command = all_commands()[name]
    if getattr(command, "commands", None):
        return rest[:1]
    options = {option for parameter in command.params for option in (*parameter.opts, *parameter.secondary_opts)}
    mistakes = [word for word in rest if word.startswith("--") and word.partition("=")[0] not in options]
    if name in ("raftmq queue create", "raftmq queue set"):
        try:
            QUEUE_GROUP_SETTINGS.parse(word for word in rest if "=" in word)
        except ValueError as error:
            mistakes.append(str(error))
    return mistakes


def test_every_command_in_the_manual_exists_with_its_options_and_queue_settings() -> None:
    lines = [line for _, block in code_blocks("sh") for line in block.splitlines() if "raftmq " in line]
    commands = [arguments for line in lines for arguments in commands_in(line)]
    assert len(commands) > 100
    assert [(arguments, mistakes) for arguments in commands if (mistakes := mistakes_in(arguments))] == []


@pytest.mark.parametrize("command", ["queue stop a b", "queue peek a b --dead", "queue set a b lease=soon"])
def test_command_check_reports_a_wrong_subcommand_option_or_setting(command: str) -> None:
    [arguments] = commands_in(f"echo 'a|b' | raftmq {command}  # raftmq help")
    assert len(mistakes_in(arguments)) == 1


def test_no_page_for_users_links_to_a_readme_in_the_package() -> None:
    pages = [
        page for folder in ("learn", "build", "operate", "reference") for page in ROOT.glob(f"docs/{folder}/**/*.md")
    ]
    links = [
        f"{page.name}: {link}"
        for page in (ROOT / "README.md", ROOT / "chaos/README.md", *pages)
        for link in re.findall(r"\]\((?:\.\./)*(raftmq/\S*\.md)", page.read_text("utf-8"))
    ]
    assert links == []


def test_every_permissions_example_in_the_manual_is_valid_config() -> None:
    blocks = [block for _, block in code_blocks("yaml") if block.startswith("permissions:")]
    assert blocks
    for block in blocks:
        assert loader.parse(f"{(ROOT / 'cluster.yml').read_text('utf-8')}\ntls:\n{block}").permissions


def test_manual_build_reports_broken_links_outside_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    page = "[a](gone.py) `[b](span.md)` [c](https://example.com/c.md) [d](page.md)\n```\n[e](block.md)\n```\n"
    (tmp_path / "page.md").write_text(page)
    subprocess.run(["git", "init", "--quiet"], cwd=tmp_path, check=True)
    monkeypatch.setattr(sources, "ROOT", tmp_path)
    with pytest.raises(BrokenLinks, match=r"^page\.md: gone\.py does not exist$"):
        collect(["page.md"])


def test_manual_build_reindents_code_blocks_in_list_items() -> None:
    github = "1. Run:\n\n   ```yaml\n   - a\n   ```\n\n   Then wait.\n2. Stop.\n\n```yaml\n- b\n  c\n```\n"
    site = "1. Run:\n\n    ```yaml\n    - a\n    ```\n\n    Then wait.\n\n2. Stop.\n\n```yaml\n- b\n  c\n```\n"
    assert markdown.from_github(github) == site


def test_every_test_file_that_the_makefile_names_exists() -> None:
    paths = re.findall(r"\btests/[\w/%]+(?:\.py)?", (ROOT / "Makefile").read_text("utf-8"))
    assert paths
    assert [path for path in paths if not (ROOT / path).exists()] == []

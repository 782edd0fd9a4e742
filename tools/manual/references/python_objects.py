"""Describes a Python class, function, type alias or constant in Markdown.

It reads the source, because Python keeps no docstrings of attributes, and its signatures differ between versions.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

from tools.manual.markdown import code_block, escape, paragraphs, table
from tools.manual.references.python_names import Name, defined_name, parse_module

Function = ast.FunctionDef | ast.AsyncFunctionDef
_WIDTH = 100


def describe(name: Name) -> Iterator[str]:
    """Yield the blocks that describe a name. Those of a class include its own and its inherited public members."""
    yield f"## {name.name}"
    for node, following in pairwise([*parse_module(name.module).body, ast.Pass()]):
        if defined_name(node) == name.name and isinstance(node, ast.Assign | ast.AnnAssign | ast.TypeAlias):
            if not isinstance(node.value, ast.Call):
                yield code_block(ast.unparse(node), "python")
            yield paragraphs(_docstring(following))
            return
    value = name.value
    definition = _definition(value)
    if isinstance(definition, Function):
        yield from _function(definition)
        return
    yield paragraphs(ast.get_docstring(definition) or "")
    attributes: dict[str, tuple[str, str]] = {}
    methods: dict[str, Function] = {}
    for base in reversed(value.__mro__):
        if base.__module__.startswith("raftmq."):
            _add_members(_definition(base).body, attributes, methods)
    rows = [(f"`{code}`".replace("|", "\\|"), escape(text)) for code, text in attributes.values()]
    yield table(("Member", "Meaning"), rows)
    for method_name, method in methods.items():
        yield f"### {value.__name__}.{method_name}" if method_name != "__init__" else f"### {value.__name__}()"
        yield from _function(method)


def _definition(value: Any) -> ast.ClassDef | Function:
    found = [node for node in ast.walk(parse_module(value.__module__)) if isinstance(node, ast.ClassDef | Function)]
    return next(node for node in found if node.name == value.__name__ and not _is_decorated(node, "overload"))


def _add_members(body: list[ast.stmt], attributes: dict[str, tuple[str, str]], methods: dict[str, Function]) -> None:
    attributes.update(_attributes(body, prefix=""))
    for node in body:
        if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING":
            _add_members(node.body, attributes, methods)
        if not isinstance(node, Function) or _is_decorated(node, "overload", f"{node.name}.setter"):
            continue
        if node.name == "__init__":
            attributes.update(_attributes(node.body, prefix="self."))
            if ast.get_docstring(node):
                methods[node.name] = node
        elif node.name.startswith("_"):
            continue
        elif _is_decorated(node, "property", "cached_property", "functools.cached_property"):
            kind = f": {ast.unparse(node.returns)}" if node.returns else ""
            attributes[node.name] = (node.name + kind, ast.get_docstring(node) or "")
        else:
            methods[node.name] = node


def _attributes(body: list[ast.stmt], prefix: str) -> Iterator[tuple[str, tuple[str, str]]]:
    """Yield the name, declaration and docstring of each public attribute that `body` assigns as `prefix` + name."""
    for node, following in pairwise([*body, ast.Pass()]):
        match node:
            case ast.AnnAssign(target=target, annotation=annotation, value=value):
                suffix = f": {ast.unparse(annotation)}"
            case ast.Assign(targets=[ast.Name() | ast.Attribute() as target], value=value):
                suffix = ""
            case _:
                continue
        if not (name := ast.unparse(target)).startswith(prefix) or (name := name.removeprefix(prefix))[0] == "_":
            continue
        if value and not prefix and not isinstance(value, ast.Call):
            suffix += f" = {ast.unparse(value)}"
        yield name, (name + suffix, _docstring(following))


def _docstring(following: ast.stmt) -> str:
    """Return the docstring of an assignment, given the statement that follows it."""
    match following:
        case ast.Expr(ast.Constant(str(docstring))):
            return docstring
    return ""


def _function(node: Function) -> Iterator[str]:
    start = f"{'async ' * isinstance(node, ast.AsyncFunctionDef)}def {node.name}("
    end = f") -> {ast.unparse(node.returns)}" if node.returns else ")"
    parameters = [parameter for parameter in _parameters(node.args) if parameter not in ("self", "cls")]
    signature = start + ", ".join(parameters) + end
    if len(signature) > _WIDTH:
        signature = "\n".join([start, *(f"    {parameter}," for parameter in parameters), end])
    yield code_block(f"{signature}: ...", "python")
    yield paragraphs(ast.get_docstring(node) or "")


def _parameters(arguments: ast.arguments) -> Iterator[str]:
    positional = [*arguments.posonlyargs, *arguments.args]
    required: list[ast.expr | None] = [None] * (len(positional) - len(arguments.defaults))
    yield from map(_parameter, positional, [*required, *arguments.defaults], strict=False)
    if arguments.vararg or arguments.kwonlyargs:
        yield f"*{ast.unparse(arguments.vararg)}" if arguments.vararg else "*"
    yield from map(_parameter, arguments.kwonlyargs, arguments.kw_defaults, strict=False)
    if arguments.kwarg:
        yield f"**{ast.unparse(arguments.kwarg)}"


def _parameter(argument: ast.arg, default: ast.expr | None) -> str:
    return ast.unparse(argument) + (f" = {ast.unparse(default)}" if default else "")


def _is_decorated(node: ast.ClassDef | Function, *names: str) -> bool:
    return any(ast.unparse(decorator) in names for decorator in node.decorator_list)

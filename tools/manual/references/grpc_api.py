"""Generates the reference of the gRPC API, with a page for each ``.proto`` file, from the package's descriptor set."""

from __future__ import annotations

import posixpath
import textwrap
from collections.abc import Iterator, Sequence
from functools import cache

from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    EnumDescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
    FileDescriptorSet,
    ServiceDescriptorProto,
)

from tools.manual import ROOT
from tools.manual.markdown import escape, page, paragraphs, table

INDEX = "docs/reference/grpc/index.md"
PACKAGE = "raftmq.v1"

SourcePath = tuple[int, ...]
"""The position of a declaration in its file, as in ``SourceCodeInfo.Location.path``."""

Declaration = tuple[str, SourcePath, DescriptorProto | EnumDescriptorProto]


@cache
def files() -> list[FileDescriptorProto]:
    descriptors = FileDescriptorSet.FromString((ROOT / "raftmq" / "v1" / "descriptors.binpb").read_bytes())
    return sorted((file for file in descriptors.file if file.package == PACKAGE), key=lambda file: file.name)


def page_of(file_name: str) -> str:
    return f"docs/reference/grpc/{posixpath.basename(file_name).removesuffix('.proto')}.md"


def pages() -> dict[str, str]:
    links = {
        f".{PACKAGE}.{name}": f"[{name}]({posixpath.basename(page_of(file.name))}#{_anchor(name)})"
        for file in files()
        for name, _, _ in _declarations(file)
    }
    writers = {page_of(file.name): _FileWriter(file, links) for file in files()}
    services = [row for path, writer in writers.items() for row in writer.services(posixpath.basename(path))]
    index = [
        "# gRPC API",
        f"The package `{PACKAGE}` has these services. The [gRPC guide](../../build/grpc.md) shows how to use them.",
        table(("Service", "Purpose"), services),
    ]
    return {INDEX: page(index), **{path: page(writer.blocks()) for path, writer in writers.items()}}


def _anchor(name: str) -> str:
    return name.replace(".", "").lower()


def _declarations(file: FileDescriptorProto) -> Iterator[Declaration]:
    """Yield the messages and enums of a file, including nested ones."""
    yield from _messages(file.message_type, "", (file.MESSAGE_TYPE_FIELD_NUMBER,))
    for index, enum in enumerate(file.enum_type):
        yield enum.name, (file.ENUM_TYPE_FIELD_NUMBER, index), enum


def _messages(messages: Sequence[DescriptorProto], prefix: str, parent: SourcePath) -> Iterator[Declaration]:
    for index, message in enumerate(messages):
        if not message.options.map_entry:
            name = prefix + message.name
            path = (*parent, index)
            yield name, path, message
            yield from _messages(message.nested_type, f"{name}.", (*path, message.NESTED_TYPE_FIELD_NUMBER))
            for number, enum in enumerate(message.enum_type):
                yield f"{name}.{enum.name}", (*path, message.ENUM_TYPE_FIELD_NUMBER, number), enum


class _FileWriter:
    """Writes the page of one file. `links` has the Markdown link to each type, by its full name."""

    def __init__(self, file: FileDescriptorProto, links: dict[str, str]) -> None:
        self._file = file
        self._links = links
        self._comments = {
            tuple(location.path): textwrap.dedent(location.leading_comments + location.trailing_comments)
            for location in file.source_code_info.location
        }

    def services(self, link: str) -> Iterator[tuple[str, str]]:
        """Yield a link to each service, and the first sentence of its comment."""
        for index, service in enumerate(self._file.service):
            comment = " ".join(self._comments[self._file.SERVICE_FIELD_NUMBER, index].split())
            yield (
                f"[{service.name}]({link}#service-{_anchor(service.name)})",
                escape(comment.partition(". ")[0].rstrip(".") + "."),
            )

    def blocks(self) -> Iterator[str]:
        yield f"# {posixpath.basename(self._file.name)}"
        for index, service in enumerate(self._file.service):
            yield from self._service(service, (self._file.SERVICE_FIELD_NUMBER, index))
        yield "## Messages and enums"
        for name, path, declaration in _declarations(self._file):
            yield f"### {name}"
            yield paragraphs(self._comments.get(path, ""))
            if isinstance(declaration, DescriptorProto):
                for index, field in enumerate(declaration.field):
                    term = f"`{field.name}` = {field.number} · {self._field_type(field, declaration)}"
                    yield self._definition(term, (*path, declaration.FIELD_FIELD_NUMBER, index))
            else:
                for index, value in enumerate(declaration.value):
                    term = f"`{value.name}` = {value.number}"
                    yield self._definition(term, (*path, declaration.VALUE_FIELD_NUMBER, index))

    def _service(self, service: ServiceDescriptorProto, path: SourcePath) -> Iterator[str]:
        yield f"## Service {service.name}"
        yield paragraphs(self._comments[path])
        for index, method in enumerate(service.method):
            request = "stream " * method.client_streaming + self._links[method.input_type]
            response = "stream " * method.server_streaming + self._links[method.output_type]
            yield f"### Method {service.name}.{method.name}"
            yield f"{request} → {response}"
            yield paragraphs(self._comments.get((*path, service.METHOD_FIELD_NUMBER, index), ""))

    def _definition(self, term: str, path: SourcePath) -> str:
        comment = escape(" ".join(self._comments.get(path, "").split()))
        return f"- {term}<br>{comment}" if comment else f"- {term}"

    def _field_type(self, field: FieldDescriptorProto, message: DescriptorProto) -> str:
        for nested in message.nested_type:
            if nested.options.map_entry and field.type_name.endswith(f".{message.name}.{nested.name}"):
                return "map from {} to {}".format(*map(self._type, nested.field))
        if field.label == field.LABEL_REPEATED:
            return f"repeated {self._type(field)}"
        if field.proto3_optional:
            return f"optional {self._type(field)}"
        if field.HasField("oneof_index"):
            return f"{self._type(field)}, in oneof `{message.oneof_decl[field.oneof_index].name}`"
        return self._type(field)

    def _type(self, field: FieldDescriptorProto) -> str:
        if field.type_name:
            return self._links.get(field.type_name, field.type_name.removeprefix("."))
        return FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()

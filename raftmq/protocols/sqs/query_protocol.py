"""The AWS query protocol, with form-encoded requests and XML responses. This does no IO.

    Action=TagQueue&Tag.1.Key=team&Tag.1.Value=socks    <->    {"Tags": {"team": "socks"}}

All SDKs use it for SNS, and older ones for SQS. Operations know only the shape of the JSON protocol, and the tables
here describe where the two differ.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any
from urllib.parse import unquote_to_bytes

from raftmq.common.frozen_dataclass import frozen
from raftmq.protocols.sqs.errors import SqsError, format_value
from raftmq.protocols.sqs.request_parameters import FORBIDDEN, Json

CONTENT_TYPE = "text/xml; charset=utf-8"
PARAMETERS_MAX = 2_000
DEPTH_MAX = 10
"""The maximum number of dot-separated parts in a parameter name."""

_ENTRIES = ("SendMessageBatch", "DeleteMessageBatch", "ChangeMessageVisibilityBatch")
_OF_TEXTS = ("AttributeName", "MessageAttributeName", "MessageSystemAttributeName", "TagKey")
_LISTS = {
    **{name: f"{singular}s" for singular in _OF_TEXTS for name in (singular, f"{singular}s")},
    **dict.fromkeys(("Entries", "PublishBatchRequestEntries", *(f"{tag}RequestEntry" for tag in _ENTRIES)), "Entries"),
}  # fmt: skip
_MAPS = {
    name: f"{singular}s"
    for singular in ("Attribute", "MessageAttribute", "MessageSystemAttribute", "Tag")
    for name in (singular, f"{singular}s")
}
"""Like `_LISTS`, this maps a name in a form to its name in JSON."""
_NUMBERS = frozenset(
    {
        "DelaySeconds", "MaxNumberOfMessages", "MaxNumberOfMessagesPerSecond", "MaxResults", "VisibilityTimeout",
        "WaitTimeSeconds",
    }
)  # fmt: skip
_ELEMENTS = {
    "Messages": "Message", "QueueUrls": "QueueUrl", "queueUrls": "QueueUrl", "Successful": "{}ResultEntry",
    "Results": "{}ResultEntry", "Failed": "BatchResultErrorEntry",
}  # fmt: skip
"""The XML element for each item of a list in an SQS response. The braces stand for the operation's name."""
_PAIRS = {
    "Attributes": ("Attribute", "Name"),
    "MessageAttributes": ("MessageAttribute", "Name"),
    "Tags": ("Tag", "Key"),
}
"""The XML elements for each entry of a map in an SQS response, and for its key."""
_NUMBER = re.compile(r"-?[0-9]{1,18}")
_POSITION = re.compile(r"[0-9]{1,9}")


@frozen
class Service:
    """The API version and XML namespace of SQS or SNS."""

    version: str
    """The value of the `Version` parameter in its requests."""
    namespace: str


SQS = Service("2012-11-05", "http://queue.amazonaws.com/doc/2012-11-05/")
SNS = Service("2010-03-31", "http://sns.amazonaws.com/doc/2010-03-31/")


# -- requests ----------------------------------------------------------------------------------------------------------


def parse_form(form: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the name and value of each parameter in URL-encoded form data.

    Signature checks use the same parser, so what is signed is what is executed.
    """
    for parameter in filter(None, form.replace(b"+", b" ").split(b"&", PARAMETERS_MAX)):
        if b"&" in parameter:
            raise _malformed_query_error(f"The request has more than {PARAMETERS_MAX} parameters.")
        name, _, value = parameter.partition(b"=")
        yield unquote_to_bytes(name), unquote_to_bytes(value)


def read(*forms: bytes) -> Json:
    """Parse the parameters of a URL and a body, including `Action` and `Version`.

    Raise SqsError if they are malformed.
    """
    tree: Json = {}
    for name, value in (pair for form in forms for pair in parse_form(form)):
        try:
            _insert_dotted_parameter(tree, name.decode(), value.decode())
        except UnicodeDecodeError:
            raise _malformed_query_error("The request is not valid UTF-8.") from None
    params: Json = _to_json_shape(tree)
    if params.get("Action") == "CreateQueue" and "Tags" in params:
        params["tags"] = params.pop("Tags")
    return params


def _insert_dotted_parameter(tree: Json, name: str, value: str) -> None:
    *way, last = name.split(".", DEPTH_MAX - 1)
    for part in way:
        tree = tree.setdefault(part, {})
        if not isinstance(tree, dict):
            break
    if not isinstance(tree, dict) or last in tree:
        raise _malformed_query_error(f"The parameter {format_value(name)} appears more than once.")
    tree[last] = value


def _to_json_shape(tree: Json | str) -> Any:
    if isinstance(tree, str):
        return tree
    shaped: Json = {}
    for name, value in tree.items():
        if name in _LISTS:
            shaped.setdefault(_LISTS[name], []).extend(map(_to_json_shape, _list_parameter_items(name, value)))
            if name == "AttributeName" and isinstance(value, str):
                shaped[name] = value  # SNS does not treat it as a list
        elif name in _MAPS:
            shaped.setdefault(_MAPS[name], {}).update(
                _parse_map_entry(name, element) for element in _list_parameter_items(name, value)
            )
        else:
            is_number = name in _NUMBERS and isinstance(value, str) and _NUMBER.fullmatch(value)
            shaped[name] = int(value) if is_number else _to_json_shape(value)
    return shaped


def _list_parameter_items(name: str, tree: Json | str) -> list[Json | str]:
    """Return the items of a list parameter, in the order of their numbers.

    SQS numbers them as "Name.1", and SNS as "Name.member.1" or "Name.entry.1". A single item may have no number.
    """
    if isinstance(tree, dict) and list(tree) in (["member"], ["entry"]):
        (tree,) = tree.values()
    if isinstance(tree, str):
        return [tree] if tree else []
    numbered = sorted((int(position), position) for position in tree if _POSITION.fullmatch(position))
    if numbered and len(numbered) < len(tree):
        raise _malformed_query_error(f"The list parameter {name} mixes numbered and unnumbered items.")
    return [tree[position] for _, position in numbered] or [tree]


def _parse_map_entry(name: str, element: Json | str) -> tuple[str, Any]:
    if isinstance(element, dict):
        key = element.get("Name", element.get("Key", element.get("key")))
        if isinstance(key, str):
            return key, _to_json_shape(element.get("Value") or element.get("value", ""))
    raise _malformed_query_error(f"An entry of the map parameter {name} has no name.")


def _malformed_query_error(problem: str) -> SqsError:
    return SqsError("MalformedQueryString", f"The form parameters cannot be parsed. {problem}")


# -- responses ---------------------------------------------------------------------------------------------------------


def render_result(service: Service, action: str, result: Json, request_id: str) -> bytes:
    content = _render_for_sns(result) if service is SNS else _render_for_sqs(action, result)
    metadata = _xml_element("ResponseMetadata", _xml_element("RequestId", request_id))
    return _xml_document(service, f"{action}Response", _xml_element(f"{action}Result", content) + metadata)


def render_error(service: Service, sqs_error: SqsError, request_id: str) -> bytes:
    code = sqs_error.name if service is SNS else sqs_error.code
    details = {"Type": "Sender" if sqs_error.status < 500 else "Receiver", "Code": code, "Message": sqs_error.text}
    return _xml_document(service, "ErrorResponse", _render_for_sns({"Error": details, "RequestId": request_id}))


def _xml_document(service: Service, name: str, content: str) -> bytes:
    return f'<?xml version="1.0" encoding="UTF-8"?><{name} xmlns="{service.namespace}">{content}</{name}>'.encode()


def _render_for_sqs(action: str, value: Any) -> str:
    """Render a value for SQS, which flattens lists and maps without a wrapper element."""
    if not isinstance(value, Mapping):
        return _escape_text(value)
    parts: list[str] = []
    for name, inner in value.items():
        if name in _PAIRS:
            entry, key = _PAIRS[name]
            parts += (
                _xml_element(entry, _render_for_sqs(action, {key: entry_name, "Value": inner[entry_name]}))
                for entry_name in inner
            )
        elif name in _ELEMENTS:
            parts += (_xml_element(_ELEMENTS[name].format(action), _render_for_sqs(action, item)) for item in inner)
        else:
            parts.append(_xml_element(name, _render_for_sqs(action, inner)))
    return "".join(parts)


def _render_for_sns(value: Any, name: str = "") -> str:
    if isinstance(value, list):
        return "".join(_xml_element("member", _render_for_sns(item)) for item in value)
    if name == "Attributes":
        return "".join(
            _xml_element("entry", _render_for_sns({"key": key, "value": item})) for key, item in value.items()
        )
    if isinstance(value, Mapping):
        return "".join(_xml_element(field, _render_for_sns(item, field)) for field, item in value.items())
    return _escape_text(value)


def _xml_element(name: str, content: str) -> str:
    """Render an element. `name` is not escaped, and must never come from a client."""
    return f"<{name}>{content}</{name}>"


def _escape_text(value: object) -> str:
    """Escape text for XML, including carriage returns, which a parser would turn into line feeds.

    Characters that XML cannot carry are replaced; only error messages contain them.
    """
    if isinstance(value, bool):
        return "true" if value else "false"
    text = FORBIDDEN.sub("\N{REPLACEMENT CHARACTER}", str(value))
    return text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;").replace("\r", "&#xD;")

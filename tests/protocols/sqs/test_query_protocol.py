"""The AWS query protocol: forms as SDKs write them, XML as parsers read it, and invalid input."""

from __future__ import annotations

from typing import Any
from urllib.parse import urlencode
from xml.etree import ElementTree

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq.protocols.sqs import query_protocol
from raftmq.protocols.sqs.errors import SqsError, no_such_queue_error
from raftmq.protocols.sqs.request_parameters import FORBIDDEN

COLOUR = {"colour": {"DataType": "String", "StringValue": "red"}}


@pytest.mark.parametrize(
    ("form", "ask"),
    [
        ("MessageBody=a+b%2B%C3%BC&DelaySeconds=5&", {"MessageBody": "a b+ü", "DelaySeconds": 5}),
        ("MessageBody=5&DelaySeconds=soon", {"MessageBody": "5", "DelaySeconds": "soon"}),
        ("AttributeName.10=c&AttributeName.2=b&AttributeName.1=a", {"AttributeNames": ["a", "b", "c"]}),
        ("AttributeName=All", {"AttributeName": "All", "AttributeNames": ["All"]}),
        ("Attribute.1.Name=DelaySeconds&Attribute.1.Value=5", {"Attributes": {"DelaySeconds": "5"}}),
        ("Attribute.Name=Policy&Attribute.Value=", {"Attributes": {"Policy": ""}}),
        ("Action=CreateQueue&Tag.1.Key=a.b&Tag.1.Value=c", {"Action": "CreateQueue", "tags": {"a.b": "c"}}),
        ("Entries=&TagKeys.member.1=a", {"Entries": [], "TagKeys": ["a"]}),
        ("Attributes.entry.1.key=a&Attributes.entry.1.value=b", {"Attributes": {"a": "b"}}),
        *(
            (
                f"{entry}.Id=x&{entry}.{one}.Name=colour&{entry}.{one}.Value.DataType=String"
                f"&{entry}.{one}.Value.StringValue=red",
                {"Entries": [{"Id": "x", "MessageAttributes": COLOUR}]},
            )
            for entry, one in (
                ("SendMessageBatchRequestEntry.1", "MessageAttribute.1"),
                ("PublishBatchRequestEntries.member.1", "MessageAttributes.entry.1"),
            )
        ),
    ],
)
def test_query_form_is_parsed_into_the_json_request_shape(form: str, ask: Any) -> None:
    assert query_protocol.read(form.encode()) == ask


@pytest.mark.parametrize(
    "form",
    [
        b"a=1&a=2", b"a=1&a.b.c=2", b"a.b=1&a=2", b"a=%FF", b"Tag.1.Value=a", b"Tag.1.Key=a&Tag.Key=b", b"Tag=a",
        b"&".join(b"a%d=" % number for number in range(2 * query_protocol.PARAMETERS_MAX)),
    ],
    ids=range(8),
)  # fmt: skip
def test_ambiguous_or_malformed_query_form_is_rejected(form: bytes) -> None:
    with pytest.raises(SqsError, match="cannot be parsed"):
        query_protocol.read(form)


PARTS = st.sampled_from(
    ["Tag", "Attribute", "AttributeName", "Entries", "member", "entry", "Name", "Value", "1", "²", ""]
)
FORMS = st.lists(st.tuples(st.lists(PARTS, max_size=12).map(".".join), st.text(max_size=2)), max_size=6).map(urlencode)


@given(FORMS.map(str.encode) | st.binary())
def test_fuzzed_query_form_is_parsed_or_rejected(form: bytes) -> None:
    try:
        assert isinstance(query_protocol.read(form), dict)
    except SqsError as error:
        assert error.name == "MalformedQueryString"  # noqa: PT017


def test_sqs_query_parameter_name_nested_100000_times_is_parsed_without_a_recursion_error() -> None:
    assert list(query_protocol.read(b"Entries.1." * 100_000 + b"=1")) == ["Entries"]


def parsed(document: bytes) -> ElementTree.Element:
    root = ElementTree.fromstring(document)
    for element in root.iter():
        element.tag = element.tag.partition("}")[2]
    return root


@given(st.text(st.characters() | st.sampled_from("<>&\r\n]\"'")))
def test_any_text_survives_xml_encoding(text: str) -> None:
    result = {"Messages": [{"Body": text, "Attributes": {text: text}}]}
    kept = FORBIDDEN.sub("\ufffd", text)
    of_sqs = parsed(query_protocol.render_result(query_protocol.SQS, "Receive", result, "1"))
    assert [of_sqs.findtext(f"ReceiveResult/Message/{way}") for way in ("Body", "Attribute/Name")] == [kept] * 2
    of_sns = parsed(query_protocol.render_result(query_protocol.SNS, "Get", result, "1"))
    assert of_sns.findtext("GetResult/Messages/member/Attributes/entry/key") == kept
    assert (
        parsed(query_protocol.render_error(query_protocol.SNS, SqsError("NotFound", text), "1")).findtext(
            "Error/Message"
        )
        == kept
    )


def test_sqs_xml_responses_use_the_query_protocols_batch_element_names_and_error_codes() -> None:
    result = {"Successful": [{"Id": "a"}, {"Id": "b"}], "Failed": [{"Id": "c", "SenderFault": True}]}
    element = parsed(query_protocol.render_result(query_protocol.SQS, "SendMessageBatch", result, "1"))[0]
    assert [one.tag for one in element] == ["SendMessageBatchResultEntry"] * 2 + ["BatchResultErrorEntry"]
    assert element[2].findtext("SenderFault") == "true"
    error = parsed(query_protocol.render_error(query_protocol.SQS, no_such_queue_error(), "1"))
    assert [one.text for one in error[0]][:2] == ["Sender", "AWS.SimpleQueueService.NonExistentQueue"]

"""The declarations of the methods agree with the ``.proto`` files."""

from __future__ import annotations

import pkgutil
import re
from importlib import import_module

import pytest
from google.protobuf.descriptor import Descriptor

import raftmq.v1
from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Resource
from raftmq.common.rpc import EVERY_NAME, ITSELF, Exemption, Method, Rpc, StreamMethod, full_name
from raftmq.node.broker.security.exemptions import CONDITIONS
from raftmq.v1 import broker_pb2

DECLARED = rpc_methods.BY_PATH.values()


def test_every_proto_rpc_is_declared_once_under_its_own_name() -> None:
    modules = (module.name for module in pkgutil.iter_modules(raftmq.v1.__path__) if module.name.endswith("_pb2"))
    files = (import_module(f"raftmq.v1.{module}").DESCRIPTOR for module in modules)
    methods = [method for file in files for service in file.services_by_name.values() for method in service.methods]
    expected = {re.sub("(?<!^)(?=[A-Z])", "_", method.name).upper(): full_name(method) for method in methods}
    assert len(expected) == len(methods) > 100
    assert {name: rpc.path for name, rpc in vars(rpc_methods).items() if isinstance(rpc, Rpc)} == expected


def test_every_rpc_declares_permissions_and_only_login_is_anonymous() -> None:
    assert [method for method in DECLARED if method.needs is None] == []
    assert [method for method in DECLARED if method.anonymous] == [rpc_methods.LOGIN]


def test_exactly_five_rpcs_are_transactional_produce_ack_commit_offsets_enlist_and_end_transaction() -> None:
    checked = {method.path.rpartition("/")[2] for method in DECLARED if method.is_transactional}
    assert checked == {"Produce", "Ack", "CommitOffsets", "EndTransaction", "Enlist"}


def test_every_kind_of_acl_check_exemption_is_implemented_and_used_by_at_least_one_rpc() -> None:
    assert set(Exemption) == set(CONDITIONS) == {need.unless for method in DECLARED for need in method.needs} - {None}


def test_declaring_an_rpc_method_with_the_wrong_response_type_or_streaming_mode_fails() -> None:
    with pytest.raises(AssertionError):
        Method(broker_pb2.FetchRequest, broker_pb2.ProduceResponse)
    with pytest.raises(AssertionError):
        StreamMethod(broker_pb2.FetchRequest, broker_pb2.FetchResponse)
    with pytest.raises(AssertionError):
        Method(broker_pb2.SubscribeRequest, broker_pb2.SubscribeResponse)


def _has(message: Descriptor, path: str) -> bool:
    name, _, rest = path.partition(".")
    field = message.fields_by_name.get(name.removesuffix("[]"))
    return (
        field is not None
        and field.is_repeated == name.endswith("[]")
        and (_has(field.message_type, rest) if rest else field.message_type is None)
    )


def test_fields_named_in_rpc_permission_declarations_exist_in_the_protobuf_messages() -> None:
    for method in DECLARED:
        for need in method.needs:
            assert (need.resource is Resource.CLUSTER) == (not need.field), method
            assert not (need.field and isinstance(method, StreamMethod)), f"{method}: its requests are calls"
            assert need.field in ("", EVERY_NAME) or _has(method.request.DESCRIPTOR, need.field), (method, need.field)
        for rows, names in method.filters.items():
            fields = (f"{rows}[]" if name == ITSELF else f"{rows}[].{name}" for name in names)
            assert all(_has(method.response.DESCRIPTOR, field) for field in fields), method

"""The typed method constants agree with the protobuf descriptors."""

from __future__ import annotations

import re

from raftmq.node.broker import rpc_methods
from raftmq.node.broker.dispatch.method_table import full_name, services


def test_each_constant_has_the_name_and_the_types_of_its_method() -> None:
    methods = {full_name(method): method for service in services() for method in service.methods}
    constants = {name: value for name, value in vars(rpc_methods).items() if isinstance(value, rpc_methods.Rpc)}
    assert constants
    for name, constant in constants.items():
        method = methods[constant.name]
        assert not method.client_streaming
        assert not method.server_streaming
        assert name == re.sub("(?<!^)(?=[A-Z])", "_", method.name).upper()
        assert rpc_methods.__annotations__[name] == f"Rpc[{method.input_type.name}, {method.output_type.name}]"

"""DescribeSettings: what ``raftmq.settings`` declares, for forms that have no knowledge of their own."""

from __future__ import annotations

from typing import Any

from raftmq.common.schema import Kind, Schema
from raftmq.v1 import monitoring_pb2


def described(schema: Schema[Any], settings: object | None) -> list[monitoring_pb2.SettingDescription]:
    """`settings`: whose values; None: the defaults."""
    return [
        monitoring_pb2.SettingDescription(
            name=option.name,
            kind=option.kind.name.lower(),
            value=option.text(option.default if settings is None else getattr(settings, option.name)),
            default_value=option.text(option.default),
            choices=("false", "true") if option.kind is Kind.BOOL else option.choices,
            limits=option.limits,
            help=option.help,
            alterable=option.alterable,
        )
        for option in schema
    ]

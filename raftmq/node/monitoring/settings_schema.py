"""Serves DescribeSettings, which describes each configurable setting so that user interfaces can build forms."""

from __future__ import annotations

from typing import Any

from raftmq.common.settings_schema import Schema, SettingKind
from raftmq.v1 import monitoring_pb2


def describe_settings(schema: Schema[Any], settings: object | None) -> list[monitoring_pb2.SettingDescription]:
    """Describe the options of `schema` with their values in `settings`, or with their defaults if it is None."""
    return [
        monitoring_pb2.SettingDescription(
            name=option.name,
            kind=option.kind.name.lower(),
            value=option.text(option.default if settings is None else getattr(settings, option.name)),
            default_value=option.text(option.default),
            choices=("false", "true") if option.kind is SettingKind.BOOL else option.choices,
            limits=option.limits,
            help=option.help,
            alterable=option.alterable,
        )
        for option in schema
    ]

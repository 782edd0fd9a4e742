"""Derives ``NAME=VALUE`` arguments, options and listings from the schemas of the settings."""

from __future__ import annotations

import functools
import inspect
import re
from collections.abc import Callable, Iterable
from typing import Annotated, Any, Literal

import typer

from raftmq.cli import duration_options, output
from raftmq.common.settings_schema import Schema, Setting, SettingKind, Value
from raftmq.settings import TOPIC_SETTINGS

TOPIC_OPTIONS = {setting.name: setting.name for setting in TOPIC_SETTINGS} | {"min_in_sync_replicas": "min_in_sync"}
"""Settings that also have an option, and its name. Newer settings have no option: ``NAME=VALUE`` takes all settings."""

SettingsArgument = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="SETTING=VALUE",
        help="Settings to apply, such as retention=7d for a topic or lease=1m for a queue. 'raftmq topic settings' "
        "and 'raftmq queue settings' list them.",
        show_default=False,
    ),
]

CompactOption = Annotated[
    bool,
    typer.Option(
        "--compact",
        help="Enable log compaction, which keeps the latest record of each key forever. Same as "
        "cleanup_policy=compact.",
    ),
]


def parse_changes(schema: Schema[Any], words: Iterable[str]) -> dict[str, Value]:
    """Parse ``NAME=VALUE`` words. Raises typer.BadParameter."""
    try:
        return schema.parse(words)
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None


def _parse_positive_int(name: str, text: str) -> int:
    """Parse a positive integer. Raises typer.BadParameter."""
    if not (text.isascii() and text.isdecimal() and int(text)):
        raise typer.BadParameter(f"{name} must be a positive integer, not '{text}'")
    return int(text)


def with_topic_settings(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add topic settings to a command, both as ``SETTING=VALUE`` arguments and as the options in `TOPIC_OPTIONS`.
    `function` receives the parsed settings as `changes`.

    ``partitions=NUMBER`` and ``replicas=NUMBER`` are not settings. They set the options of the same name, if `function`
    has them. ``replication_factor`` is another name for ``replicas``.
    """
    numbers = {"partitions", "replicas"} & inspect.signature(function).parameters.keys()

    @functools.wraps(function)
    def command(*args: Any, settings: list[str] | None, **options: Any) -> Any:
        for word in tuple(settings or ()):
            name, _, text = word.partition("=")
            if (option := "replicas" if name == "replication_factor" else name) in numbers:
                options[option] = _parse_positive_int(name, text)
                settings = [other for other in settings or () if other != word]
        if options.pop("compact"):
            settings = ["cleanup_policy=compact", *(settings or ())]
        texts = {name: options.pop(option) for name, option in TOPIC_OPTIONS.items()}
        named = [
            f"{name}={str(text).lower() if isinstance(text, bool) else text}"
            for name, text in texts.items()
            if text is not None
        ]
        return function(*args, changes=parse_changes(TOPIC_SETTINGS, [*(settings or ()), *named]), **options)

    added = {"settings": SettingsArgument, "compact": CompactOption}
    added |= {
        option: _setting_option_annotation(TOPIC_SETTINGS[name], option) for name, option in TOPIC_OPTIONS.items()
    }
    parameters: list[inspect.Parameter] = []
    for parameter in inspect.signature(function, eval_str=True).parameters.values():
        if parameter.name == "changes":
            parameters += [parameter.replace(name=name, default=None, annotation=hint) for name, hint in added.items()]
        else:
            parameters.append(parameter)
    command.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    return command


def _plain_help(setting: Setting) -> str:
    """Return a setting's description without the Markdown that the manual uses."""
    return re.sub(r"\[([^]]+)]\([^)]+\)", r"\1", setting.help).replace("`", "")


def _setting_option_annotation(setting: Setting, option: str) -> Any:
    flag = f"--{option.removesuffix('_ms').replace('_', '-')}"
    if setting.kind is SettingKind.BOOL:
        return Annotated[bool | None, typer.Option(flag, help=_plain_help(setting))]
    if setting.kind is SettingKind.CHOICE:
        choices: Any = Literal[tuple(word.replace("_", "-") for word in setting.choices)]
        return Annotated[choices | None, typer.Option(flag, help=_plain_help(setting))]
    metavar = {
        SettingKind.BYTES: "BYTES",
        SettingKind.MILLISECONDS: duration_options.DurationMetavar("ms"),
        SettingKind.TEXT: "TEXT",
    }.get(setting.kind, "NUMBER")
    return Annotated[str | None, typer.Option(flag, help=_plain_help(setting), metavar=metavar)]


def show_settings[SettingsT](schema: Schema[SettingsT], present: SettingsT | None, *, as_json: bool) -> None:
    """Print all settings in `schema`, with their current values from `present`."""
    rows = [
        {
            "setting": setting.name,
            **({} if present is None else {"value": getattr(present, setting.name)}),
            "default": setting.default,
            "allowed": setting.limits,
            "meaning": _plain_help(setting),
        }
        for setting in schema
    ]
    if as_json:
        output.show_json(rows)
        return
    for setting, row in zip(schema, rows, strict=True):
        row |= {column: setting.text(row[column]) for column in ("value", "default") if column in row}
    output.show(output.table("", list(rows[0]), [list(row.values()) for row in rows]))

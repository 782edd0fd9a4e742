"""Declares typed settings, and parses, validates and converts their values according to these declarations.

A dataclass of settings has one field per setting, declared by `setting` (see ``raftmq.settings``). The `Schema` of the
dataclass offers:

    parse(["retention=7d"])    reads what users type: {"retention_ms": 604800000}
    explicit_values(request)   reads the settings that an API request contains; `write` puts settings into a request
    check(settings)            raises InvalidArgument with the setting, its value and its limits
    from_log, to_log           read and write events of the controller's log, whose field numbers never change
    min_cluster_version(...)   returns the cluster version that the settings need
    table()                    returns the table in the docs

The module does no I/O: the client, the server and the command line share it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, fields
from difflib import get_close_matches
from enum import Enum
from functools import cache
from typing import Any

from raftmq.common.durations import UNITS_MS
from raftmq.errors import InvalidArgument

Value = int | bool | str
"""The value of a setting of a topic or queue group."""

NUMBER_MAX = 2**62
AGE_MAX_MS = 100 * 366 * 86_400_000
"""100 years. Longer times in requests are cut to this."""

_BYTES = {"B": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30, "TiB": 1 << 40}
_DECIMAL = {"kB": 10**3, "MB": 10**6, "GB": 10**9, "TB": 10**12}
_NUMBER = re.compile(r"(\d+) ?([a-zA-Z]*)")
_TRUTHS = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}


class SettingKind(Enum):
    """The type of a setting. Each enum value is the description of valid input that error messages show."""

    COUNT = "a number"
    BYTES = "a number of bytes, such as 1048576, 512MiB or 1GiB"
    MILLISECONDS = "a number of milliseconds, or a time such as 500ms, 90s, 15m, 2h or 7d"
    BOOL = "true or false"
    CHOICE = "one of a few words"
    TEXT = "a text"

    @property
    def python_description(self) -> str:
        """Describes valid values for errors in the Python API, omitting the unit suffixes that only the CLI accepts."""
        return self.value.partition(",")[0]


@dataclass(frozen=True)
class Setting:
    """The declaration of a setting, made by `setting`."""

    name: str
    default: Value
    kind: SettingKind
    help: str
    low: int = 0
    high: int = NUMBER_MAX
    """For a text setting, this is the maximum number of characters."""
    choices: tuple[str, ...] = ()
    """The allowed words, in the order of their numbers in the log, which begin with 1. For a BOOL that is an
    enumeration in the API and the log: the words for False and True."""
    since: int = 1
    """The lowest cluster version in which a leader may write a value other than the default to the log. Only a
    setting that is newer than the minimum version needs it."""
    alterable: bool = True
    zero_is_default: bool = False
    """Whether 0 stands for `default` or, if `default` is also 0, for the cluster's default."""
    api: str = ""
    """The field's path in API messages, such as `depth.max_age`. If it is empty, `name` without ``_ms`` is used."""
    log: str = ""
    """The field's path in events of the controller's log. If it is empty, `name` is used."""
    negated: bool = False
    """Whether the field in the API has the opposite meaning of this setting."""

    @property
    def path(self) -> str:
        """The setting's field path in gRPC messages, which errors also report as their ``field``."""
        return self.api or self.name.removesuffix("_ms")

    @property
    def limits(self) -> str:
        """The allowed values as a text for users, or "" if any value of this kind is allowed."""
        if self.kind is SettingKind.CHOICE:
            return ", ".join(self.choices)
        if self.kind is SettingKind.BOOL:
            return "true, false"
        if self.kind is SettingKind.TEXT or self.high == NUMBER_MAX or (self.high == AGE_MAX_MS and not self.low):
            return ""
        return f"{self.text(self.low)} to {self.text(self.high)}"

    def text(self, value: Value) -> str:
        """Format a setting's value as text that `parse` accepts, in the largest unit that needs no fraction."""
        if isinstance(value, bool):
            return "true" if value else "false"
        units = {SettingKind.MILLISECONDS: UNITS_MS, SettingKind.BYTES: _BYTES}.get(self.kind, {})
        if isinstance(value, str) or not units or not value:
            return str(value)
        unit, size = next((unit, size) for unit, size in reversed(units.items()) if value % size == 0)
        return f"{value // size}{'' if unit == 'B' else unit}"

    def parse(self, text: str) -> Value:
        """Parse a value, or raise ValueError. The cluster checks `low` and `high`, as its version may have other
        limits.
        """
        match self.kind:
            case SettingKind.TEXT:
                return text
            case SettingKind.CHOICE:
                if (word := text.lower().replace("-", "_")) in self.choices:
                    return word
                raise ValueError(f"{self.name} must be {' or '.join(self.choices)}, not '{text}'")
            case SettingKind.BOOL if text.lower() in _TRUTHS:
                return _TRUTHS[text.lower()]
            case SettingKind.BYTES:
                units = {"": 1, **_BYTES, **_DECIMAL}
            case SettingKind.MILLISECONDS:
                units = {"": 1, **UNITS_MS}
            case _:
                units = {"": 1}
        number = _NUMBER.fullmatch(text)
        if self.kind is SettingKind.BOOL or number is None or number[2] not in units:
            raise ValueError(f"{self.name} must be {self.kind.value}, not '{text}'")
        value = int(number[1]) * units[number[2]]
        most = AGE_MAX_MS if self.kind is SettingKind.MILLISECONDS else NUMBER_MAX
        if value > most:
            raise ValueError(f"{self.name} must be at most {self.text(most)}, not '{text}'")
        return value

    def check_type(self, value: Value) -> None:
        """Raise ValueError if `value` is a string, but the setting is a number or a bool."""
        if isinstance(value, str) and self.kind not in (SettingKind.CHOICE, SettingKind.TEXT):
            try:
                hint = f": write {self.parse(value)!r}"
            except ValueError:
                hint = ""
            raise ValueError(f"{self.name} must be {self.kind.python_description}, not {value!r}{hint}")

    def check(self, value: Value, prefix: str = "", *, low: int | None = None) -> None:
        """Raise InvalidArgument if `value` is out of range.

        `prefix` precedes the field's path in the request, and `low` is the lower limit if another setting raises it.
        """
        low = self.low if low is None else low
        if self.kind is SettingKind.CHOICE and value not in self.choices:
            raise InvalidArgument(
                f"{self.name} is {value!r}, but must be one of {self.limits}", field=prefix + self.path
            )
        if isinstance(value, str) and len(value) > self.high:
            raise InvalidArgument(
                f"{self.name} has {len(value)} characters, but the limit is {self.high}", field=prefix + self.path
            )
        if isinstance(value, int) and not low <= value <= self.high:
            allowed = f"{self.text(low)} to {self.text(self.high)}"
            raise InvalidArgument(f"{self.name} is {self.text(value)}, but must be {allowed}", field=prefix + self.path)


def setting(default: Value, kind: SettingKind, help: str, **options: Any) -> Any:
    """Declare a field of a dataclass of settings. `options` are further fields of `Setting`."""
    return field(default=default, metadata={"kind": kind, "help": help, **options})


class Schema[SettingsT]:
    """The settings that the fields of a dataclass declare, in the order of the fields."""

    def __init__(self, settings: type[SettingsT]) -> None:
        self._settings_class = settings
        declared: Iterable[Any] = fields(settings)  # type: ignore[arg-type]
        self._settings = {
            declaration.name: Setting(declaration.name, declaration.default, **declaration.metadata)
            for declaration in declared
        }

    def __iter__(self) -> Iterator[Setting]:
        return iter(self._settings.values())

    def __getitem__(self, name: str) -> Setting:
        """Find a setting by the name that a user typed: `retention` finds `retention_ms`. Raises ValueError, which
        suggests a similar name."""
        word = name.strip().lower().replace("-", "_")
        option = self._settings.get(word) or self._settings.get(f"{word}_ms")
        if option is not None:
            return option
        raise ValueError(self._unknown_setting_message(name))

    def _unknown_setting_message(self, name: str) -> str:
        similar = get_close_matches(name.strip().lower().replace("-", "_"), self._settings, n=1)
        hint = f"did you mean {similar[0]}?" if similar else f"settings are {', '.join(self._settings)}"
        return f"there is no setting '{name}': {hint}"

    def parse(self, words: Iterable[str]) -> dict[str, Value]:
        """Parse words of the form ``NAME=VALUE``. Raises ValueError."""
        values: dict[str, Value] = {}
        for word in words:
            name, separator, text = word.partition("=")
            option = self[name]
            if not separator:
                raise ValueError(
                    f"'{word}' is not in the form SETTING=VALUE: {option.name} must be {option.kind.value}"
                )
            values[option.name] = option.parse(text)
        return values

    def format_assignments(self, values: Mapping[str, Value]) -> list[str]:
        """Format a mapping of setting names to values as ``NAME=VALUE`` strings."""
        return [f"{name}={self[name].text(value)}" for name, value in values.items()]

    def check(self, settings: SettingsT, prefix: str = "") -> None:
        """Raise InvalidArgument for the first setting that is out of range.

        `prefix` precedes its path in the request.
        """
        for option in self:
            option.check(getattr(settings, option.name), prefix)

    def min_cluster_version(self, settings: SettingsT) -> int:
        """Return the lowest cluster version (data format version) that supports all non-default values in
        `settings`.
        """
        return max((option.since for option in self if getattr(settings, option.name) != option.default), default=1)

    def table(self) -> str:
        """Format all settings as a table in Markdown."""
        defaults = {option.name: option.text(option.default) for option in self}
        rows = [
            f"| `{name}` | {f'`{default}`' if default else 'none'} | {self[name].limits} | {self[name].help} |"
            for name, default in defaults.items()
        ]
        return "\n".join(("| Setting | Default | Values | Meaning |", "|---|---|---|---|", *rows))

    # -- messages of the API -----------------------------------------------------------------------------------------

    def explicit_values(self, message: Any, prefix: str = "", *, strict: bool = True) -> dict[str, Value]:
        """Return the settings that are set in the protobuf `message`, by name. Raises InvalidArgument for a negative
        duration, and for an unknown enum value unless `strict` is False, which omits that setting.
        """
        values: dict[str, Value] = {}
        for option in self:
            owner, name = _resolve_field_path(message, option.path)
            descriptor = owner.DESCRIPTOR.fields_by_name[name]
            value = getattr(owner, name)
            if not (owner.HasField(name) if descriptor.has_presence else value):
                continue
            if option.kind is SettingKind.MILLISECONDS:
                value = min(value.seconds * 1000 + value.nanos // 1_000_000, AGE_MAX_MS)
                if value < 0:
                    raise InvalidArgument(
                        f"{option.name} is {value}, but cannot be negative", field=prefix + option.path
                    )
            elif option.choices:
                words = _enum_values(descriptor.enum_type, option)
                if value not in words:
                    if not strict:
                        continue
                    raise InvalidArgument(
                        f"{option.name} is {value}, which this release does not support", field=prefix + option.path
                    )
                value = words[value]
            elif option.negated:
                value = not value
            values[option.name] = value or option.default if option.zero_is_default else value
        return values

    def write(self, values: Mapping[str, Value], message: Any, prefix: str = "") -> None:
        """Write `values`, keyed by the settings' names, into `message`.

        Raises InvalidArgument, which names the setting that is unknown or has an invalid value.
        """
        for name, value in values.items():
            if name not in self._settings:
                raise InvalidArgument(self._unknown_setting_message(name), field=prefix + name)
            option = self._settings[name]
            owner, leaf = _resolve_field_path(message, option.path)
            try:
                option.check_type(value)
                if option.kind is SettingKind.MILLISECONDS:
                    duration = getattr(owner, leaf)
                    duration.FromMilliseconds(value)
                    duration.SetInParent()
                elif option.choices:
                    words = _enum_values(owner.DESCRIPTOR.fields_by_name[leaf].enum_type, option)
                    if value not in words.values():
                        raise ValueError(f"{name} must be one of {option.limits}, not {value!r}")
                    setattr(owner, leaf, max(number for number, word in words.items() if word == value))
                else:
                    setattr(owner, leaf, not value if option.negated else value)
            except ValueError as error:
                raise InvalidArgument(str(error), field=prefix + name) from None
            except TypeError as error:
                raise InvalidArgument(
                    f"{name} must be {option.kind.python_description}, not {value!r}", field=prefix + name
                ) from error

    def to_full_dict(self, settings: SettingsT) -> dict[str, Value]:
        """Convert a topic's or queue's settings to a dictionary, for API responses and the controller's metadata log.

        Durations whose value and default are both 0 are omitted. So is any nested message, such as the backlog limit
        `depth`, in which every setting has its default.
        """
        values = {option.name: getattr(settings, option.name) for option in self}
        written = {"", *(_parent_path(option.log) for option in self if values[option.name] != option.default)}
        return {
            option.name: values[option.name]
            for option in self
            if _parent_path(option.log) in written
            and (values[option.name] or option.default or option.kind is not SettingKind.MILLISECONDS)
        }

    # -- events of the controller's log ------------------------------------------------------------------------------

    def to_log(self, settings: SettingsT, message: Any) -> None:
        """Write `settings` into the protobuf `message`, an event for the controller's metadata log.

        An optional field stays unset if its setting has the default, because nodes older than `since` do not know the
        field and must not receive it.
        """
        for name, value in self.to_full_dict(settings).items():
            option = self._settings[name]
            owner, leaf = _resolve_field_path(message, option.log or name)
            if owner.DESCRIPTOR.fields_by_name[leaf].has_presence and value == option.default:
                continue
            if option.choices:
                value = 1 + (int(value) if isinstance(value, bool) else option.choices.index(str(value)))
            setattr(owner, leaf, value)

    def from_log(self, message: Any) -> SettingsT:
        """Read the settings from a protobuf event in the metadata log. Raises ValueError for an unknown enum value."""
        values: dict[str, Value] = {}
        for option in self:
            path = option.log or option.name
            owner, leaf = _resolve_field_path(message, path)
            parent = _parent_path(path)
            is_unset = bool(parent) and not message.HasField(parent)
            if is_unset or (owner.DESCRIPTOR.fields_by_name[leaf].has_presence and not owner.HasField(leaf)):
                continue
            value = getattr(owner, leaf)
            if option.choices:
                if value > len(option.choices):
                    raise ValueError(f"{option.name} has the enum value {value}, which this release does not know")
                if not value:
                    continue
                value = bool(value - 1) if option.kind is SettingKind.BOOL else option.choices[value - 1]
            values[option.name] = value or option.default if option.zero_is_default else value
        return self._settings_class(**values)


def _parent_path(path: str) -> str:
    """Return the parent of a dotted field path, such as "a" for "a.b", or "" for a top-level field."""
    return path.rpartition(".")[0]


def _resolve_field_path(message: Any, path: str) -> tuple[Any, str]:
    """Return the message, `message` or one nested in it, that has the field at `path`, and the field's name in it."""
    parent, _, name = path.rpartition(".")
    return (getattr(message, parent) if parent else message), name


@cache
def _enum_values(enum: Any, setting: Setting) -> dict[int, Value]:
    """Map the numbers of a protobuf enum to a setting's values, by matching the end of each enum name against the
    setting's `choices`. The number 0 maps to the setting's default.
    """
    words: dict[int, Value] = {0: setting.default}
    for value in enum.values:
        for position, word in enumerate(setting.choices):
            if value.name.endswith(f"_{word.upper()}"):
                words[value.number] = bool(position) if setting.kind is SettingKind.BOOL else word
    return words

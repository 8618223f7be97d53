"""Builds the JSON schema of the settings file from the same declarations that parse it.

Editors use it to complete and explain keys: run `skvaller schema > skvaller.schema.json`, and make `#:schema
./skvaller.schema.json` the file's first line. The schema checks only each value on its own. Only the agent can check
that a file exists, or that two ports differ.
"""

from collections.abc import Callable, Mapping
from dataclasses import Field, fields
from pathlib import Path
from typing import Any, Final

from mirror.config.settings.registry_table import LOCATION_KEYS, POLICY_KEYS
from mirror.config.settings.settings import Settings
from mirror.core import options

DIALECT: Final = "https://json-schema.org/draft/2020-12/schema"

_TEXT: Final = {"type": "string"}
_DURATION: Final = {"type": "string", "pattern": options.DURATION}
_SIZES: Final = [{"type": "integer", "minimum": 0}, {"type": "string", "pattern": options.SIZE}]
_SHARE: Final = {"type": "string", "pattern": options.SHARE}
_PERCENT: Final = {"type": "string", "pattern": options.PERCENT}
_KINDS: Final[Mapping[Callable[[str], Any], Mapping[str, Any]]] = {
    options.read_text: {"type": "string", "minLength": 1, "maxLength": 253},
    options.read_optional_text: {"type": "string", "maxLength": 253},
    options.read_port: {"type": "integer", "minimum": 1, "maximum": 65535},
    options.read_count: {"type": "integer", "minimum": 1, "maximum": 99_999},
    options.read_percent: {"anyOf": [{"type": "integer", "minimum": 0, "maximum": 100}, _PERCENT]},
    options.read_copies: {"type": "integer", "minimum": 0, "maximum": 100},
    options.read_seconds: {"anyOf": [{"type": "number", "minimum": 0, "maximum": 3600}, _DURATION]},
    options.read_days: {"anyOf": [{"type": "number", "minimum": 0, "maximum": 99_999}, _DURATION]},
    options.read_size: {"anyOf": _SIZES},
    options.read_size_or_share: {"anyOf": [*_SIZES, _SHARE]},
    options.read_free_min: {"anyOf": [*_SIZES, _SHARE, {"enum": ["auto"]}]},
    options.read_flag: {"type": "boolean"},
    options.read_path: {"type": "string", "pattern": "^/"},
}


def settings_schema() -> dict[str, Any]:
    """The JSON schema of the settings file."""
    return {
        "$schema": DIALECT,
        "title": "Settings of a skvaller agent",
        "type": "object",
        "properties": {setting.name: _described(setting) for setting in fields(Settings)},
        "additionalProperties": False,
    }


def _described(setting: Field[Any]) -> dict[str, Any]:
    schema = {"description": setting.metadata["help"], **_kind(setting)}
    if isinstance(setting.default, str | int | float) and setting.default != "":
        schema["default"] = setting.default
    elif isinstance(setting.default, Path):
        schema["default"] = str(setting.default)
    return schema


def _kind(setting: Field[Any]) -> Mapping[str, Any]:
    """The part of a setting's schema that says which values are valid."""
    parse = setting.metadata["parse"]
    if setting.name == "registries":
        return {"type": "object", "additionalProperties": _table()}
    if isinstance(parse, options.Choice):
        return {"enum": list(parse.allowed)}
    if setting.name == "prefetch_rollouts":
        return {"anyOf": [{"type": "boolean"}, _TEXT, {"type": "array", "items": _TEXT}]}
    if isinstance(setting.default, tuple):
        return {"anyOf": [_TEXT, {"type": "array", "items": _TEXT}]}
    return _KINDS.get(parse, _TEXT)


def _table() -> dict[str, Any]:
    """The schema of one registry's table, `[registries."<name>"]`."""
    keys = {**POLICY_KEYS, **LOCATION_KEYS}
    return {
        "type": "object",
        "properties": {name: {"description": key.help, **key.schema} for name, key in keys.items()},
        "additionalProperties": False,
    }

"""Conversions between Python's values and the JSON of the HTTP API."""

import dataclasses
import functools
import math
from collections.abc import Iterator, Mapping
from types import UnionType
from typing import Any, cast, get_args, get_origin, get_type_hints
from uuid import UUID

Key = str | int | UUID
"""Whose usage is counted, such as a customer's ID. The cluster stores it as a string."""

_CONTAINERS = (dict, list)
_field_types = functools.cache(get_type_hints)


def encode(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the fields of a request without those that are None, and with keys as strings."""
    encoded: dict[str, Any] = {}
    for name, value in fields.items():
        if name == "key":
            if not isinstance(value, Key):
                raise TypeError(
                    f"a key must be a str, an int or a UUID, not {type(value).__name__}"
                )
            encoded[name] = str(value).encode(errors="replace").decode()
        elif name == "cost" and value is None:
            raise TypeError("a cost must be a number, not None")
        elif name in ("also", "changes") and value is not None:
            encoded[name] = [encode(part) for part in require_list(value)]
        elif value is not None:
            encoded[name] = value
    return encoded


def require_list[T](parts: T) -> T:
    """Rejects an iterator of parts, because its second use would silently have none."""
    if isinstance(parts, Iterator):
        raise TypeError(f"the parts of a request must be a list, not a {type(parts).__name__}")
    return parts


def to_ms(seconds: float | None) -> int | None:
    """Converts a duration to ms, rounding up."""
    return None if seconds is None else math.ceil(seconds * 1000)


def decode[T](model: type[T], body: Mapping[str, Any]) -> T:
    """Builds a dataclass. It ignores unknown fields and keeps unknown values of enumerations."""
    return cast(T, _decode(model, body))


def _decode(hint: Any, value: Any) -> Any:
    if not isinstance(value, _CONTAINERS):
        return value
    if isinstance(hint, type) and dataclasses.is_dataclass(hint) and isinstance(value, dict):
        hints = _field_types(hint)
        fields = {name: item for name, item in value.items() if name in hints}
        for name, item in fields.items():
            if isinstance(item, _CONTAINERS):
                fields[name] = _decode(hints[name], item)
        return hint(**fields)
    if get_origin(hint) is UnionType:  # The only unions have the form T | None.
        return _decode(get_args(hint)[0], value)
    element = get_args(hint)[-1]
    if isinstance(value, list):
        return [_decode(element, item) for item in value]
    return {name: _decode(element, item) for name, item in value.items()}

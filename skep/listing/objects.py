"""Conversion of domain objects to JSON-compatible values."""

from __future__ import annotations

import base64
import enum
from typing import Any

import msgspec

from skep.domain.base import Pairs, unwrap_type
from skep.domain.rows.objects import Task


def to_json_value(obj: Any) -> Any:
    """Convert a domain object to JSON-compatible values, including fields with default values.

    String pairs become an object, and bytes become base64.
    """
    if isinstance(obj, msgspec.Struct):
        fields = {}
        for field in msgspec.structs.fields(obj):
            value = getattr(obj, field.name)
            is_map = unwrap_type(field.type) == Pairs
            fields[field.name] = dict(value) if is_map else to_json_value(value)
        return fields | ({"name": obj.name} if isinstance(obj, Task) else {})
    if isinstance(obj, enum.Enum):
        return obj.value
    if isinstance(obj, bytes):
        return base64.b64encode(obj).decode()
    if isinstance(obj, tuple | list):
        return [to_json_value(item) for item in obj]
    return obj


def labels_text(labels: Pairs) -> str:
    """Format labels as Docker's lists do: "disk=ssd,zone=a"."""
    return ",".join(f"{name}={value}" for name, value in labels)

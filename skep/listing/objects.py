"""Conversion of domain objects to JSON-compatible values."""

from __future__ import annotations

import base64
import enum
from typing import Any

import msgspec

from skep.domain.base import Pairs
from skep.domain.rows.objects import Task


def plain(of: Any) -> Any:
    """Convert a domain object to JSON-compatible values, including fields with default values.

    String pairs become an object, and bytes become base64.
    """
    if isinstance(of, msgspec.Struct):
        fields = {}
        for field in msgspec.structs.fields(of):
            value = getattr(of, field.name)
            fields[field.encode_name] = dict(value) if field.type == Pairs else plain(value)
        return fields | ({"name": of.name} if isinstance(of, Task) else {})
    if isinstance(of, enum.Enum):
        return of.value
    if isinstance(of, bytes):
        return base64.b64encode(of).decode()
    if isinstance(of, tuple | list):
        return [plain(item) for item in of]
    return of


def labels_text(labels: Pairs) -> str:
    """Format labels as Docker's lists do: "disk=ssd,zone=a"."""
    return ",".join(f"{name}={value}" for name, value in labels)

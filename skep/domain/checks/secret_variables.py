"""Validates where a spec refers to secrets with `{{secret "KEY"}}`."""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.base import Struct, encode
from skep.domain.secret_variables import REFERENCE
from skep.domain.spec.service import ServiceSpec
from skep.errors import invalid_field

MISPLACED = (
    '{{secret "KEY"}} is only supported in the values of environment variables; set a variable to '
    "it, and read that variable in the task"
)


def check_references(spec: ServiceSpec, field: str) -> None:
    """Raise Rejected if anything but an environment variable refers to a secret."""
    for index, use in enumerate(spec.task.run.configs):
        if not use.is_mounted:
            where = f"{field}.task.run.configs[{index}].is_mounted"
            raise invalid_field(where, "a config must be mounted; variables can only use secrets")
    if b"{{" in encode(spec):
        for path in _find_references(spec, field):
            raise invalid_field(path, MISPLACED)


def _find_references(value: object, path: str) -> Iterator[str]:
    """Yield the path of each string that refers to a secret, except in environment variables."""
    if isinstance(value, str) and REFERENCE.search(value):
        yield path
    elif isinstance(value, Struct):
        for name in value.__struct_fields__:
            if name != "env":
                yield from _find_references(getattr(value, name), f"{path}.{name}")
    elif isinstance(value, tuple):
        for item in value:
            yield from _find_references(item, path)

"""Reads `x-autoscale`."""

from __future__ import annotations

from skep.domain.options.autoscale import AUTOSCALE, QUEUE, SHELL
from skep.domain.spec.autoscale import AutoscaleSpec, QueueSpec
from skep.stackfile import keys
from skep.stackfile.reader import Cursor

KEY = "x-autoscale"


def read_autoscale(cursor: Cursor) -> AutoscaleSpec:
    """Read a service's autoscaling settings."""
    fields = cursor.fields(keys.AUTOSCALE)
    return AutoscaleSpec(**fields.values(AUTOSCALE), queue=fields.read("queue", _read_queue, None))


def _read_queue(cursor: Cursor) -> QueueSpec:
    return QueueSpec(**cursor.fields(keys.QUEUE).values(QUEUE, {"command": _read_command}))


def _read_command(cursor: Cursor) -> tuple[str, ...]:
    """Read a shell command, an argument vector, or the list syntax of a health check."""
    if not cursor.is_list:
        return (*SHELL, cursor.text())
    match words := cursor.texts():
        case ("CMD-SHELL", line):
            return (*SHELL, line)
        case ("CMD", *argv):
            return tuple(argv)
    return words

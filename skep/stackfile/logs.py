"""Parses a service's `logging:` section."""

from __future__ import annotations

from typing import Any

from skep.domain.options.service import SERVICE
from skep.domain.spec.container import FILE_LOG_DRIVERS
from skep.domain.spec.service import DOCKER
from skep.stackfile import keys
from skep.stackfile.reader import USE_DOCKER_HINT, Cursor


def read_log(cursor: Cursor) -> dict[str, Any]:
    """Read a process's log retention limits or a container's log settings, keyed by spec field."""
    fields = cursor.fields(keys.LOGGING)
    driver = fields.read("driver", Cursor.text, "")
    is_container = cursor.engine == DOCKER
    limits: dict[str, Any] = {}
    if driver in ("", *FILE_LOG_DRIVERS):
        if (options := fields.get("options")) is not None:
            section = keys.CONTAINER_LOG_OPTIONS if is_container else keys.LOG_OPTIONS
            known = [option for option in SERVICE if option.field.startswith("task.run.log.")]
            limits = options.fields(section).values(known, path="logging.options.")
    elif not is_container:
        raise fields["driver"].error(
            f"log driver '{driver[:40]}' is not supported for processes; remove 'driver' to "
            f"store logs on the node, or {USE_DOCKER_HINT}"
        )
    if not is_container:
        return limits
    # As in Compose, the engine receives the options as written.
    return {
        "task.run.container.log_driver": driver,
        "task.run.container.log_options": fields.read("options", Cursor.labels, None) or (),
    }

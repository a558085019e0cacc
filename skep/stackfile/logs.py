"""Parses a service's `logging:` section."""

from __future__ import annotations

from typing import Any

from skep.domain.options.service import SERVICE
from skep.domain.spec.service import DOCKER
from skep.stackfile import keys
from skep.stackfile.reader import USE_DOCKER_HINT, Cursor

# Docker's drivers that store logs on the node. Skep's built-in log storage replaces them.
LOCAL_DRIVERS = ("json-file", "local")


def read_log(cursor: Cursor) -> dict[str, Any]:
    """Read the log retention limits or the engine's log driver, keyed by spec field."""
    fields = cursor.fields(keys.LOGGING)
    driver = fields.read("driver", Cursor.text, "local")
    if driver not in LOCAL_DRIVERS:
        if cursor.engine != DOCKER:
            raise fields["driver"].error(
                f"log driver '{driver[:40]}' is not supported for processes; remove 'driver' to "
                f"store logs on the node, or {USE_DOCKER_HINT}"
            )
        return {
            "task.run.container.log_driver": driver,
            "task.run.container.log_options": fields.read("options", Cursor.labels, None) or (),
        }
    options = fields.get("options")
    if options is None:
        return {}
    ignored = _warn_ignored_options(options) if cursor.engine == DOCKER else frozenset()
    log_options = [option for option in SERVICE if option.field.startswith("task.run.log.")]
    return options.fields(keys.LOG_OPTIONS, ignored).values(log_options, path="logging.options.")


def _warn_ignored_options(cursor: Cursor) -> frozenset[str]:
    """Warn about the log options that do not affect retention, and return their names."""
    ignored = [key.text for key, _ in cursor.entries() if key.text in keys.IGNORED_LOG_OPTIONS]
    if ignored:
        names = ", ".join(f"'{name}'" for name in ignored)
        cursor.warn(f"ignoring {names}: Skep stores the logs itself")
    return frozenset(ignored)

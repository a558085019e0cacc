"""The log format shared by all Skep processes."""

from __future__ import annotations

import faulthandler
import logging
import os
import time

LINE = "level=%(levelname)s from=%(name)s {marks}%(message)s"
TIME = "at=%(asctime)s.%(msecs)03dZ "


def configure_logging(handler: logging.Handler | None = None, prefix: str = "") -> None:
    """Configure logging to `handler`, or to stderr by default.

    Every line contains `prefix`, and a timestamp unless the systemd journal adds one. If the
    interpreter crashes, the stacks of all threads are written to stderr.
    """
    faulthandler.enable()
    line = LINE.format(marks=f"{prefix} " if prefix else "")
    formatter: logging.Formatter
    if handler is None and _has_journal():
        formatter = _JournalFormatter(line)
    else:
        formatter = logging.Formatter(TIME + line, datefmt="%Y-%m-%dT%H:%M:%S")
        formatter.converter = time.gmtime
    handler = handler or logging.StreamHandler()
    handler.setFormatter(formatter)
    logging.basicConfig(level=logging.INFO, handlers=[handler])


def _has_journal() -> bool:
    """Return whether stderr is connected to the systemd journal. See systemd.exec(5)."""
    try:
        stream = os.fstat(2)
    except OSError:
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{stream.st_dev}:{stream.st_ino}"


class _JournalFormatter(logging.Formatter):
    """Prefixes each line with its priority, for `journalctl -p`. See sd-daemon(3)."""

    def format(self, record: logging.LogRecord) -> str:
        priority = f"<{_priority(record.levelno)}>"
        return priority + super().format(record).replace("\n", f"\n{priority}")


def _priority(level: int) -> int:
    """Return the syslog priority for a log level. Lower numbers are more severe."""
    priorities = {logging.CRITICAL: 2, logging.ERROR: 3, logging.WARNING: 4, logging.INFO: 6}
    return next((number for threshold, number in priorities.items() if level >= threshold), 7)

"""Rate-limited logging of rejected input, so that senders cannot flood the log."""

from __future__ import annotations

import logging

LINES_LIMIT = 10
PERIOD_S = 60.0
LINE_LIMIT = 500


class RejectionFilter(logging.Filter):
    """Allows `LINES_LIMIT` records per `PERIOD_S`, each as one short, printable line.

    The next record that is allowed reports how many were suppressed. An exception of a `malformed`
    type is reduced to its type name, because its message may contain secrets. Any other exception
    is a bug and keeps its stack trace.
    """

    def __init__(self, malformed: tuple[type[BaseException], ...] = ()) -> None:
        super().__init__()
        self._malformed = malformed
        self._started_s = 0.0
        self._passed = 0
        self._suppressed = 0

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to log the record, and sanitize it if so."""
        if not 0 <= record.created - self._started_s < PERIOD_S:
            self._started_s, self._passed = record.created, 0
        if self._passed >= LINES_LIMIT:
            self._suppressed += 1
            return False
        line = record.getMessage()[:LINE_LIMIT]
        if not line.isprintable():
            line = line.encode("unicode_escape").decode()
        if record.exc_info and isinstance(error := record.exc_info[1], self._malformed):
            line += f" why={type(error).__name__}"
            record.exc_info = None
        if self._suppressed:
            line += f" suppressed={self._suppressed}"
        record.msg, record.args = line, ()
        self._passed, self._suppressed = self._passed + 1, 0
        return True


def create_rejection_log(name: str, *malformed: type[BaseException]) -> logging.Logger:
    """Return a rate-limited logger, with its own `RejectionFilter`, that writes to the logger
    `name`.
    """
    logger = logging.Logger(name)
    logger.parent = logging.getLogger(name)
    logger.addFilter(RejectionFilter(malformed))
    return logger

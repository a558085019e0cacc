"""Progress reporting for image builds and pushes."""

from __future__ import annotations

import logging
from typing import IO

log = logging.getLogger(__name__)


class Reporter:
    """Receives the progress of a build and logs it. Front ends subclass it to display progress."""

    builder_output: IO[str] | None = None
    """The file that receives the builder's output. If None, the output is captured and passed to
    `build_failed` if the build fails.
    """

    def info(self, message: str) -> None:
        """Report a completed step or a decision."""
        log.info("%s", message)

    def build_failed(self, output: str) -> None:
        """Report the captured output of a failed build."""
        log.error("%s", output)

    def push_progress(self, message: str) -> None:
        """Report the status of a push. Each message supersedes the previous one."""
        log.debug("%s", message)

    def push_finished(self) -> None:
        """Report that a push has finished, successfully or not."""

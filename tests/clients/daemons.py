"""Helpers for long-running clients that watch the cluster."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from tests.support.local_cluster import get

STOP_S = 20.0


@contextlib.contextmanager
def run_daemon(command: Sequence[str], log: Path, environ: dict[str, str]) -> Iterator[None]:
    """Run a daemon for the duration of the block, and attach its log to a failed assertion."""
    with log.open("wb") as output:
        process = subprocess.Popen(
            command, stdout=output, stderr=output, env={**os.environ, **environ}
        )
    try:
        yield
    except AssertionError as error:
        error.add_note(log.read_text(errors="replace")[-5000:])
        raise
    finally:
        process.terminate()
        process.wait(STOP_S)


def fetch(port: int, path: str) -> Any:
    """Return a daemon's parsed JSON response, or None if the request fails."""
    with contextlib.suppress(OSError, http.client.HTTPException, ValueError):
        status, body = get("127.0.0.1", port, path=path)
        return json.loads(body) if status == 200 else None
    return None

"""Runs netproxy's one-time key operations in a short-lived process.

Python cannot unload `cryptography`, which would cost every node 7 MB.
"""

from __future__ import annotations

import importlib
import logging
import subprocess
import sys
from collections.abc import Callable

log = logging.getLogger(__name__)

TIMEOUT_S = 5.0


def run(operation: Callable[[bytes], bytes], data: bytes) -> bytes:
    """Return the result of a module-level function that imports `cryptography`. Blocks.

    It runs in this process if the library is already loaded, or if the child process fails.
    """
    if "cryptography" not in sys.modules:
        command = (sys.executable, "-P", "-m", __name__, operation.__module__, operation.__name__)
        try:
            return subprocess.check_output(command, input=data, timeout=TIMEOUT_S)
        except (OSError, subprocess.SubprocessError) as error:
            log.warning("key process failed why=%r", str(error))
    return operation(data)


def _serve(module: str, name: str) -> None:
    operation = getattr(importlib.import_module(module), name)
    sys.stdout.buffer.write(operation(sys.stdin.buffer.read()))


if __name__ == "__main__":
    _serve(*sys.argv[1:])

"""Runs the `x-command` of a secret on the user's machine."""

from __future__ import annotations

import contextlib
import subprocess
import time

from skep import portability
from skep.domain.spec.storage import SECRET_LIMIT_BYTES
from skep.errors import Rejected

# Long enough to sign in through a browser.
TIMEOUT_S = 300.0
_POLL_S = 0.05


def run_command(command: str, directory: str, timeout_s: float = TIMEOUT_S) -> bytes:
    """Run a shell command, and return its output, up to one byte past the limit of a secret.

    The shell is /bin/sh, or cmd.exe on Windows. It inherits stdin and stderr, so that it can
    prompt and report its own errors.

    Raises:
        Rejected: The command has failed or timed out.
    """
    try:
        process = subprocess.Popen(
            command,
            shell=True,
            cwd=portability.to_native_path(directory) or None,
            stdout=subprocess.PIPE,
        )
    except OSError as error:
        raise Rejected(f"could not be started: {error.strerror}") from None
    with process:
        try:
            output = _read_output(process, timeout_s)
        finally:
            process.kill()
    if process.returncode and len(output) <= SECRET_LIMIT_BYTES:
        code = process.returncode
        raise Rejected(f"exited with code {code}" if code > 0 else f"was killed by signal {-code}")
    return output


def _read_output(process: subprocess.Popen[bytes], timeout_s: float) -> bytes:
    """Read until the process exits. An agent that it has started may keep the pipe open."""
    assert process.stdout is not None
    pipe, output, deadline = process.stdout.fileno(), b"", time.monotonic() + timeout_s
    while len(output) <= SECRET_LIMIT_BYTES:
        has_exited = process.poll() is not None
        size_bytes = SECRET_LIMIT_BYTES + 1 - len(output)
        chunk = portability.read_available(pipe, size_bytes, 0 if has_exited else _POLL_S)
        if chunk:
            output += chunk
        elif has_exited:
            break
        elif chunk is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(_POLL_S)
        if time.monotonic() > deadline:
            raise Rejected(f"did not finish within {timeout_s:g} s")
    return output

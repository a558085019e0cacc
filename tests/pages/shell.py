"""A shell that keeps its state between commands, locally or on a test machine."""

from __future__ import annotations

import os
import re
import select
import shlex
import subprocess
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

TYPIST = Path(__file__).with_name("typist.py")
CTRL_C = "\x03"
_END = "end-of-command"


@dataclass(frozen=True)
class CommandResult:
    """A command's exit code, and its combined stdout and stderr."""

    code: int
    output: str


@dataclass(frozen=True)
class KeyInput:
    """Keys to press once the text `after` has appeared on the terminal."""

    after: str
    keys: str


class Shell:
    """A Bash process. `prefix` is a command that starts it on another machine."""

    def __init__(
        self,
        prefix: Sequence[str] = (),
        environ: Mapping[str, str] | None = None,
        directory: str = "",
    ) -> None:
        command = (*prefix, "bash", "--noprofile", "--norc")
        self._bash = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=None if environ is None else dict(environ),
        )
        self.run(f"mkdir -p {directory or '.'} && cd {directory or '.'}")

    def run(self, command: str, within_s: float = 300.0) -> CommandResult:
        """Run a command without a terminal, and wait for it to exit."""
        assert self._bash.stdin is not None
        line = f"eval {shlex.quote(command)} </dev/null; printf '\\n{_END} %s\\n' $?\n"
        self._bash.stdin.write(line.encode())
        self._bash.stdin.flush()
        return self._read(command, within_s)

    def type(self, command: str, *typed: KeyInput, within_s: float = 300.0) -> CommandResult:
        """Run a command on a terminal, and send these inputs in order."""
        words = [
            command,
            *(word for key_input in typed for word in (key_input.after, key_input.keys)),
        ]
        return self.run(
            f"python3 -c {shlex.quote(TYPIST.read_text())} {shlex.join(words)}", within_s
        )

    def write(self, name: str, text: str) -> None:
        """Save a file."""
        result = self.run(f"printf %s {shlex.quote(text)} > {shlex.quote(name)}")
        assert result.code == 0, result.output

    def close(self) -> None:
        """Kill the shell."""
        self._bash.kill()
        # This also closes its pipes.
        self._bash.communicate()

    def _read(self, command: str, within_s: float) -> CommandResult:
        assert self._bash.stdout is not None
        fd, output = self._bash.stdout.fileno(), b""
        deadline = time.monotonic() + within_s
        while not (end := re.search(rf"(?s)^(.*)\n{_END} (\d+)\n$".encode(), output)):
            if not select.select([fd], [], [], max(0.0, deadline - time.monotonic()))[0]:
                self._bash.kill()
                raise AssertionError(
                    f"timed out after {within_s:g} s: {command}\n{output.decode()}"
                )
            chunk = os.read(fd, 65536)
            assert chunk, f"the shell exited: {command}\n{output.decode(errors='replace')}"
            output += chunk
        return CommandResult(int(end[2]), end[1].decode(errors="replace").strip("\n"))

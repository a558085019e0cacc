"""Simulated task processes in virtual time: a few commands and a minimal shell.

A program is a generator that yields the number of seconds to sleep and returns its exit code.
"""

from __future__ import annotations

import math
import re
import shlex
from collections.abc import Generator, Mapping, Sequence

Program = Generator[float, None, int]


class Files:
    """The files that a task sees: private ones, and those in directories shared with other
    tasks.
    """

    def __init__(self, shared: Mapping[str, set[str]]) -> None:
        self._shared = shared
        self._own: set[str] = set()

    def containing(self, path: str) -> set[str]:
        """Return the set of files, shared or private, that a path belongs to."""
        matches = (
            files
            for mount_point, files in self._shared.items()
            if path.startswith(f"{mount_point}/")
        )
        return next(matches, self._own)


def run(words: Sequence[str], files: Files) -> Program:
    """Run one command, which may be `sh -c` with a script."""
    match list(words):
        case ["sh", "-c", script]:
            return (yield from _script(script, files))
        case ["serve", *_]:
            yield math.inf
        case ["sleep", seconds]:
            yield float(seconds)
        case ["mkdir", path]:
            if path in files.containing(path):
                return 1
            files.containing(path).add(path)
        case ["touch", path]:
            files.containing(path).add(path)
        case ["rm", *_, path]:
            files.containing(path).discard(path)
        case ["test", "-e", path]:
            return int(path not in files.containing(path))
        case ["true"] | ["echo", *_]:
            pass
        case _:
            raise AssertionError(f"command not found: {words}")
    return 0


def _script(text: str, files: Files) -> Program:
    code = 0
    for part in text.split(";"):
        operators = ["&&", *re.findall(r"&&|\|\|", part)]
        is_first = True
        for operator, command in zip(operators, re.split(r"&&|\|\|", part), strict=True):
            if not is_first and (operator == "&&") == bool(code):
                continue
            is_first = False
            match shlex.split(command):
                case ["exit", number]:
                    return int(number)
                case ["exec", *words]:
                    return (yield from run(words, files))
                case words:
                    code = yield from run(words, files)
    return code


def stop_s(words: Sequence[str], grace_s: float) -> float:
    """Return how long a program takes to exit after its stop signal.

    `serve 1` takes one second. Other commands are not designed for containers: they ignore the
    signal and are killed after the grace period.
    """
    name, *rest = words[-1].rpartition("exec ")[2].split() if words[0] == "sh" else words
    if name != "serve":
        return grace_s
    return min(grace_s, float(rest[0]) if rest else 0.1)

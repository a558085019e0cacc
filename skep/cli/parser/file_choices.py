"""The flags that resolve differences between a project's files and those on a node."""

from __future__ import annotations

import posixpath

from skep.cli.parser.options import nonempty
from skep.cli.parser.parser import Parser


def add_file_choices(command: Parser) -> None:
    """Add --use-local and --use-node."""
    text = (
        "write the project's version of this path in a writable mount, even if it has changed on "
        "the node; untracked files are copied only if Git tracks nothing in PATH; can be repeated"
    )
    command.values("--use-local", "PATH", text, type=_normalize)
    text = "keep the node's version of this path in a writable mount; can be repeated"
    command.values("--use-node", "PATH", text, type=_normalize)


def _normalize(text: str) -> str:
    return posixpath.normpath(nonempty(text))

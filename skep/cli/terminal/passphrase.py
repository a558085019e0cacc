"""Reads passphrases and unlock keys from a file or a prompt."""

from __future__ import annotations

import sys

from skep.cli.errors import Exit, Failure
from skep.cli.terminal import prompt

STDIN = "-"


def read_new(path: str | None) -> str:
    """Read a new passphrase from a file, or prompt for it twice. Raises Failure or OSError."""
    if path is not None:
        return _from_file(path)
    first = _prompt("Passphrase: ")
    if _prompt("Confirm passphrase: ") != first:
        raise Failure("passphrases do not match", Exit.USAGE)
    return first


def read_existing(path: str | None, *, question: str = "Passphrase: ") -> str:
    """Read an existing secret from a file, or prompt for it. Raises Failure or OSError."""
    return _prompt(question) if path is None else _from_file(path)


def unlock_key(key_file: str | None) -> str:
    """Read the unlock key from a file, or prompt for it. Raises Failure or OSError."""
    return read_existing(key_file, question="Unlock key: ")


def _from_file(path: str) -> str:
    if path == STDIN:
        text = sys.stdin.read()
    else:
        with open(path, encoding="utf-8") as file:
            text = file.read()
    # Strip the trailing newline that `echo` and editors add.
    return _require_nonempty(text.removesuffix("\n").removesuffix("\r"))


def _prompt(question: str) -> str:
    if not sys.stdin.isatty():
        raise Failure("cannot prompt without a terminal; use --key-file", Exit.USAGE)
    return _require_nonempty(prompt.read_password(question))


def _require_nonempty(passphrase: str) -> str:
    if not passphrase:
        raise Failure("passphrase must not be empty", Exit.USAGE)
    return passphrase

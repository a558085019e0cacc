"""Reads passphrases and unlock keys from files, or asks for them."""

from __future__ import annotations

import sys

from skep.cli.errors import Exit, Failure

STDIN = "-"


def new(path: str | None) -> str:
    """A new passphrase: from a file, or typed twice. Raises Failure, OSError."""
    if path is not None:
        return _from_file(path)
    first = _asked("Passphrase: ")
    if _asked("The same again: ") != first:
        raise Failure("these were not the same; nothing was done", Exit.USAGE)
    return first


def known(
    path: str | None, *, question: str = "Passphrase: ", option: str = "--passphrase-file"
) -> str:
    """The passphrase of a backup, or another secret. Raises Failure, OSError."""
    return _asked(question, option) if path is None else _from_file(path)


def unlock_key(key_file: str | None) -> str:
    """The unlock key. Raises Failure, OSError."""
    return known(key_file, question="Unlock key: ", option="--unlock-key-file")


def _from_file(path: str) -> str:
    if path == STDIN:
        text = sys.stdin.read()
    else:
        with open(path, encoding="utf-8") as file:
            text = file.read()
    # `echo` and editors add a newline, which isn't part of it.
    return _checked(text.removesuffix("\n").removesuffix("\r"))


def _asked(question: str, option: str = "--passphrase-file") -> str:
    if not sys.stdin.isatty():
        raise Failure(f"no terminal to ask at; give {option}", Exit.USAGE)
    import getpass

    return _checked(getpass.getpass(question, stream=sys.stderr))


def _checked(passphrase: str) -> str:
    if not passphrase:
        raise Failure("the passphrase is empty", Exit.USAGE)
    return passphrase

"""Resolves the local paths that a stack file refers to."""

from __future__ import annotations

import posixpath

from skep.stackfile.reader import Cursor


def resolve_path(cursor: Cursor, text: str) -> str:
    """Return an absolute path, expanding `~` and resolving against the stack file's directory."""
    if text == "~" or text.startswith("~/"):
        home = cursor.check_text(cursor.source.environ.get("HOME", ""))
        if not home:
            raise cursor.error("cannot expand '~' because HOME is not set; use an absolute path")
        text = home + text[1:]
    if text.startswith("/"):
        return posixpath.normpath(text)
    if not cursor.directory:
        raise cursor.error(
            f"cannot resolve relative path '{text[:60]}' because the stack has no base directory; "
            "use an absolute path"
        )
    return posixpath.normpath(posixpath.join(cursor.directory, text))

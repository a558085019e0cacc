"""Resolves the local paths that a stack file refers to."""

from __future__ import annotations

import posixpath

from skep import portability
from skep.stackfile.reader import Cursor


def resolve_path(cursor: Cursor, text: str) -> str:
    """Return an absolute path, expanding `~` and resolving against the stack file's directory.

    The result is in the form of `portability.to_posix_path`, like every path in this package.
    """
    text = portability.to_posix_path(text)
    if text == "~" or text.startswith("~/"):
        variable = portability.HOME_VARIABLE
        home = cursor.check_text(cursor.source.environ.get(variable, ""))
        if not home:
            raise cursor.error(
                f"cannot expand '~' because {variable} is not set; use an absolute path"
            )
        text = portability.to_posix_path(home) + text[1:]
    if text.startswith("/"):
        return posixpath.normpath(text)
    if not cursor.directory:
        raise cursor.error(
            f"cannot resolve relative path '{text[:60]}' because the stack has no base directory; "
            "use an absolute path"
        )
    return posixpath.normpath(posixpath.join(cursor.directory, text))

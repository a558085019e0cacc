"""Assertions on errors that quote a task."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from skep.domain.tasktext import error_text, reveal


@contextmanager
def raises_revealed(
    kind: type[Exception] | tuple[type[Exception], ...], *, match: str
) -> Iterator[None]:
    """Like `pytest.raises`, but match the message that the stack's users see."""
    with pytest.raises(kind) as raised:
        yield
    message = reveal(error_text(raised.value))
    assert re.search(match, message), message

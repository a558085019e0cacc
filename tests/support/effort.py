"""Measures work in function calls, which unlike elapsed time is the same on every machine."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from types import FrameType


@dataclass
class Effort:
    """The number of function calls made."""

    calls: int = 0


@contextlib.contextmanager
def measured() -> Iterator[Effort]:
    """Count the function calls that this thread makes inside the context."""
    effort = Effort()

    def count(_frame: FrameType, event: str, _argument: object) -> None:
        effort.calls += event in ("call", "c_call")

    previous = sys.getprofile()
    sys.setprofile(count)
    try:
        yield effort
    finally:
        sys.setprofile(previous)

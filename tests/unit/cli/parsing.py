"""Parses command lines into typed options, without running them."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from typing import TypeVar

from skep.cli.options import Options
from skep.cli.parser import command_line

OptionsT = TypeVar("OptionsT", bound=Options)


def parse_as(options_type: type[OptionsT], words: Sequence[str]) -> OptionsT:
    """Parse a command line, and assert that its options have the given type."""
    _, options = command_line.parse(words)
    assert isinstance(options, options_type)
    return options


def handler_path(handler: Callable[[Options], None]) -> str:
    """Return the "module.function" path that a lazily loaded handler runs."""
    return str(inspect.getclosurevars(handler).nonlocals["path"])

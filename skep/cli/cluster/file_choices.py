"""Converts --use-local and --use-node to their form in a request."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from skep.domain.rows.shipments import FileChoices


class ChoiceOptions(Protocol):
    """The options of a command that has both flags."""

    @property
    def use_local(self) -> Sequence[str]:
        """The paths for which the project's version wins."""

    @property
    def use_node(self) -> Sequence[str]:
        """The paths for which the node's version wins."""


def read_choices(options: ChoiceOptions) -> FileChoices:
    """Return the choices in a command's options."""
    return FileChoices(use_local=tuple(options.use_local), use_node=tuple(options.use_node))

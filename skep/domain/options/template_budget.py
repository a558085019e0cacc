"""Limits the output of templates, since a short template can repeat a long value many times."""

from __future__ import annotations

from skep.errors import invalid_field

# All limits are in characters.
SPEC_LIMIT = 1024 * 1024
"""The limit for all templates in the spec of one task."""
FILES_LIMIT = 8 * 1024 * 1024
"""The limit for all templated configs and secrets of one task."""
NAME_LIMIT = 4096
"""The limit for a hostname or a mount source, which managers expand for every task."""
TOKEN_COST = 128
"""The budget cost per template token, since parsing takes time even without output."""


class TemplateBudget:
    """The remaining number of characters that templates may insert or compare.

    Plain text outside of template expressions does not count.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._spent = 0

    def spend(self, characters: int, field: str) -> None:
        """Deduct a template's cost from the budget. Raise Rejected, naming `field`, if it is
        exceeded.
        """
        self._spent += characters
        if self._spent > self._limit:
            raise invalid_field(
                field,
                f"task templates expand to more than {self._limit} characters, counting "
                f"{TOKEN_COST} for each token; use fewer templates or shorter values",
            )

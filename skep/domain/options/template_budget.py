"""Limits what templates may produce, since a short one can repeat a long value many times."""

from __future__ import annotations

from skep.errors import refuse

# All limits are in characters.
SPEC_LIMIT = 1024 * 1024
"""For all templates in the spec of one task."""
FILES_LIMIT = 8 * 1024 * 1024
"""For all templated configs and secrets of one task."""
NAME_LIMIT = 4096
"""For a hostname or the source of a mount, which managers expand for each task."""
TOKEN_COST = 128
"""The charge for each token of a template, since parsing takes time even without output."""


class TemplateBudget:
    """The characters that templates may still insert or compare. Plain text is free."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._spent = 0

    def spend(self, characters: int, field: str) -> None:
        """Charge for a template in `field`. Raises Rejected once the limit is exceeded."""
        self._spent += characters
        if self._spent > self._limit:
            raise refuse(
                field,
                f"the templates of a task expand to more than {self._limit} characters, counting "
                f"{TOKEN_COST} for each word in braces; use fewer templates or shorter values",
            )

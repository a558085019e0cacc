"""Gives volumes their display names in messages that were written without access to their rows.

Nodes and specs know a relative mount's volume only by its generated name.
"""

from __future__ import annotations

import re

from skep.domain.rows.objects import Volume
from skep.domain.tasktext import Text, edit_text
from skep.manager.database.store.core.tables import View

# Paths, commands for the engine, and values for a stack file keep the generated name.
_GENERATED_NAME = re.compile(r'(?<![\w./=:"-])(?<!name: )[\w.-]+-[0-9a-f]{8}(?![\w/-])')


def display_volumes(view: View, message: Text) -> Text:
    """Return a message in which each volume is called by its `Volume.display_name`."""

    def display(match: re.Match[str]) -> str:
        volume = view.named(Volume, match[0])
        return match[0] if volume is None else volume.display_name

    return message and edit_text(message, lambda text: _GENERATED_NAME.sub(display, text))

"""Lifecycle hooks: commands that run before a task starts, after it starts and before it stops."""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.base import Pairs, Struct
from skep.domain.confidential import Confidential


class Hook(Struct, frozen=True, kw_only=True):
    """A command that runs to completion at one point in a task's lifecycle.

    A pre-start step runs in a separate container, by default once per rollout of its service.
    """

    command: Confidential[tuple[str, ...]] = ()
    """The argument vector. For a pre-start step, empty selects the image's default command."""
    user: str = ""
    """Defaults to the task's user."""
    working_dir: str = ""
    """Defaults to the task's working directory."""
    env: Confidential[Pairs] = ()
    """Added to the task's environment."""
    is_privileged: bool = False
    image: str = ""
    """Only for pre-start steps. Defaults to the service's image."""
    is_per_replica: bool = False
    """Only for pre-start steps. Run the step before each new task instead of once per rollout."""


def per_replica(steps: Iterable[Hook]) -> tuple[Hook, ...]:
    """Return the pre-start steps that run per replica rather than once per rollout."""
    return tuple(step for step in steps if step.is_per_replica)

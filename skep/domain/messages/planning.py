"""A stack's deploy, foreseen."""

from __future__ import annotations

import enum

from skep.domain.base import Pairs, Struct
from skep.domain.messages.control import DeployStackRequest
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import ConfigSpec, SecretSpec


class PlanStackRequest(Struct, frozen=True, kw_only=True):
    """Requests what a deploy would do, with the configs and secrets that would be created for
    it."""

    deploy: DeployStackRequest
    configs: tuple[ConfigSpec, ...] = ()
    secrets: tuple[SecretSpec, ...] = ()


class PlannedChange(enum.Enum):
    """The effect of a deploy on a service: its tasks are created, replaced, replaced only since
    those of another one are, or kept with other settings; a job begins a run; or nothing
    changes."""

    NONE = "none"
    CREATE = "create"
    REPLACE = "replace"
    RESTART = "restart"
    ADJUST = "adjust"
    RUN = "run"
    REMOVE = "remove"


class PlannedService(Struct, frozen=True, kw_only=True):
    """One service of a plan. `old` is its present spec, if there is one. It changes after the
    services that it `waits_for`. If it `is_interrupted`, there is a time in which no task serves.
    So many of its `tasks` are `unplaced`, since no node suits them, for the reason `problem`."""

    name: str
    change: PlannedChange
    old: ServiceSpec | None = None
    new: ServiceSpec | None = None
    waits_for: tuple[str, ...] = ()
    is_interrupted: bool = False
    tasks: int = 0
    unplaced: int = 0
    problem: str = ""
    is_retained_on_failure: bool = False
    """Whether an automatic rollback leaves it on the new version once a task has started."""
    was_retained: bool = False
    """Whether the stack's last automatic rollback left it on its current version."""


class PlanStackResponse(Struct, frozen=True, kw_only=True):
    """The effects of a deploy: its services in the order in which they change, and the names of
    networks, configs and secrets. `kept` are services that the stack no longer names.
    `is_isolated` confirms that the managers isolate the preview in the request."""

    services: tuple[PlannedService, ...] = ()
    networks_created: tuple[str, ...] = ()
    files_created: tuple[str, ...] = ()
    kept: tuple[str, ...] = ()
    is_changed: bool = False
    is_isolated: bool = False
    renamed: Pairs = ()
    """As in `DeployStackResponse`."""

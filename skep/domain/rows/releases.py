"""Releases, which take some services of a stack from one whole spec to another."""

from __future__ import annotations

import enum
from collections.abc import Iterable

from skep.domain.base import StackId, Struct
from skep.domain.principal import Principal
from skep.domain.rows.objects import Object
from skep.domain.rows.stacks import ReleaseWatch
from skep.domain.rows.updates import StackUpdate
from skep.domain.spec.service import ServiceSpec, StackSpec


class ReleaseKind(enum.Enum):
    """What has opened a release."""

    DEPLOY = "deploy"
    """A deploy of a stack file, from a client or from Git, or an automatic image update."""
    UPDATE = "update"
    """A change to one service, from any API. The service's status is the release's progress."""
    ROLLBACK = "rollback"
    """A manual or automatic rollback of the stack. Its specs are committed from the start."""
    RESTART = "restart"
    """The restart of an updated service's dependents. It has no specs."""


class SpecChange(Struct, frozen=True, kw_only=True):
    """The specs of one service before and after a release."""

    name: str
    before: ServiceSpec | None = None
    """The last committed spec. Absent if the release adds the service."""
    after: ServiceSpec | None = None
    """Absent if the release removes the service."""
    revision: int | None = None
    """The service's revision that has `before`. Absent if the service did not exist or was down."""
    declared_replicas: int | None = None
    """The count in the stack's spec before the release. `before` has the count that was running."""
    principal: Principal | None = None
    """The `Revision.principal` of `before`, which must outlive the service's revisions."""


class Release(Object, frozen=True, kw_only=True):
    """A release that is open, is watched, can be undone, or has a spec that was taken down."""

    stack_id: StackId
    kind: ReleaseKind
    number: int
    """Its number in the stack's sequence. A part that is committed separately keeps the number."""
    position: int = 0
    """Orders the releases of a stack by when each was last opened, joined or committed."""
    changes: tuple[SpecChange, ...] = ()
    settings: StackSpec | None = None
    """The stack's spec before a deploy, with only the services that the deploy left as orphans."""
    predecessor: int = 0
    """The stack's revision before the release, or 0 if there is nothing to undo."""
    opened_at_ns: int = 0
    """When the release was opened, or the earliest release that it has replaced."""
    status: StackUpdate
    watch: ReleaseWatch | None = None
    """Set once the release is committed, if it has new versions to watch."""
    owner: str = ""

    @property
    def is_open(self) -> bool:
        """Whether it has yet to be committed. A watch can also pause a committed release."""
        return self.watch is None and (self.status.state.is_active or self.status.state.is_paused)

    @property
    def is_advancing(self) -> bool:
        """Whether it needs further steps. A paused update still follows its service."""
        return self.is_open if self.kind is ReleaseKind.UPDATE else self.status.state.is_active

    @property
    def is_watched(self) -> bool:
        """Whether a crash loop can still fail it."""
        return self.watch is not None and self.watch.is_active

    def list_names(self) -> set[str]:
        """Return the services that belong to it, which excludes those that it only restarts."""
        return {change.name for change in self.changes}

    def list_specs(self) -> tuple[ServiceSpec, ...]:
        """Return all service specs that it holds."""
        specs = (spec for change in self.changes for spec in (change.before, change.after) if spec)
        return (*specs, *(() if self.settings is None else self.settings.services))


def list_active(releases: Iterable[Release]) -> list[StackUpdate]:
    """Return the statuses of the deploys, rollbacks and restarts that are in progress.

    `Stack.update` has the state of only one release, which may be paused while others continue.
    """
    rows = sorted(releases, key=lambda row: row.position)
    return [row.status for row in rows if row.kind is not ReleaseKind.UPDATE and row.is_advancing]


def list_on_trial(releases: Iterable[Release]) -> list[StackUpdate]:
    """Return the statuses of the open releases, except for automatic rollbacks."""
    return [row.status for row in releases if row.is_open and row.status.state.is_on_trial]

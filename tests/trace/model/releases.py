"""Predicts the version that each service serves, by the rules in docs/concepts/releases.md.

The model imports nothing from Skep, and never sees its records. Every service has one replica. A
version is a number that stands for a whole spec, and 0 means that there is none. There is no time:
`settle` does everything that happens before the next request.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from itertools import groupby, takewhile
from typing import Literal

CANARY, STORAGE = "api", "db"
"""The service that needs a promotion, and the service that writes to a volume."""
Versions = dict[str, int]


@dataclass
class Service:
    """The rollout of one service."""

    target: int = 1
    serving: int = 1
    canary: int = 0
    released: int = 1
    """The last version that was rolled out, promoted or restored."""
    restored: int = 0
    """Its target, if an automatic rollback has committed that, even though it may be failing."""
    previous: int = 0
    """What the service's own rollback restores."""
    has_undone: bool = False
    """Its last change was its own rollback, which a second one reverses."""
    has_failed: bool = False
    is_stalled: bool = False
    """Its node prepares no new task."""
    is_restoring: bool = False
    """A task of `released` is on its way, and a canary does not cancel it."""


@dataclass(eq=False)
class Release:
    """Takes services from one version to another."""

    kind: Literal["deploy", "update", "rollback"]
    number: int
    before: Versions
    after: Versions
    waiting: set[str] = field(default_factory=set)
    keep: bool = False
    is_paused: bool = False
    failed: str = ""
    is_withdrawn: bool = False
    """A user has rolled back one of its services, so only a deploy resumes it."""


class Model:
    """A stack whose first deploy has given every service version 1."""

    def __init__(self, names: Iterable[str], dependencies: dict[str, str]) -> None:
        self.services = {name: Service() for name in names}
        self.crashing: set[tuple[str, int]] = set()
        self.missing: set[tuple[str, int]] = set()
        """The versions whose image cannot be pulled."""
        self.number = 1
        """The number of the current request."""
        self.data = 1
        """The last version that has started on the volume, or that a user has rolled back to."""
        self._withdrawn: set[tuple[str, int]] = set()
        """The versions that have been rolled back, and not applied again."""
        self._withdrawn_by: dict[float, set[tuple[str, int]]] = {1: set()}
        """Those versions when each request created a revision, unless its release applied them."""
        self._promoted = {1}
        self._chosen: set[tuple[str, int]] = set()
        """The versions that `--to` has committed in an undo, even if they had failed."""
        self._dependencies = dependencies
        self._open: list[Release] = []
        self._history: list[Release] = []
        """What `skep rollback` can undo, oldest first."""
        self._abandoned: set[int] = set()

    def get_requested(self, name: str) -> int:
        """Return the version that a service has, or is meant to get."""
        release = self._find_open(name)
        return release.after[name] if release else self.services[name].target

    # Requests

    def deploy(self, versions: Versions, *, keep: bool = False, is_repeated: bool = False) -> None:
        """Deploy all services with pruning, or only some. The file may be the stack's last one."""
        release = Release("deploy", self.number, {}, {}, keep=keep)
        self._open_release(release, versions, is_repeated=is_repeated)

    def update(self, name: str, version: int) -> None:
        """Update one service, which waits for no dependency."""
        if release := self._find_unfinished_deploy(name):
            release.after[name], release.is_paused = version, release.is_withdrawn
            release.failed = ""
            release.waiting.discard(name)
            self._make_latest(release)
            self._apply(name, version)
        else:
            self._open_release(Release("update", self.number, {}, {}), {name: version})

    def promote(self) -> None:
        """Promote the canary."""
        service = self.services[CANARY]
        service.serving, service.released, service.canary = service.canary, service.canary, 0
        self._promoted.add(service.released)

    def abort(self) -> None:
        """Abort the canary."""
        self._fail(CANARY)

    def roll_back(self) -> bool:
        """Undo what happened last, and return whether there was anything to undo."""
        undone: list[Release] = []
        for _, parts in groupby(reversed(self._history), lambda release: release.number):
            undone += parts
            versions = {name: v for release in undone for name, v in release.before.items()}
            changes = {
                (name, version)
                for name, version in versions.items()
                if {self.get_requested(name), self.services[name].target} != {version}
            }
            # The stack file still lists a version that a user has withdrawn.
            is_useful = changes or any(r.is_withdrawn and r in self._open for r in undone)
            earlier = (r for r in self._history if r not in undone)
            changing = (r for r in earlier if r.before.get(r.failed) != r.after.get(r.failed))
            failed = {(r.failed, r.after[r.failed]) for r in changing}
            if (
                is_useful
                and changes.isdisjoint(self.crashing - self._chosen)
                and failed.isdisjoint(versions.items())
            ):
                self._undo(undone, versions)
                return True
        return False

    def note_revision(self, number: float) -> None:
        """Record that request `number` may have created a revision."""
        self._withdrawn_by[number] = set(self._withdrawn)

    def can_restore(self, number: float, versions: Versions) -> bool:
        """Return whether `--to` accepts the revision that request `number` has created."""
        withdrawn = self._withdrawn_by[number]
        return not any(
            (name, version) in withdrawn or (name == CANARY and version not in self._promoted)
            for name, version in versions.items()
            if version != self.services[name].target
        )

    def roll_back_to(self, number: float, versions: Versions) -> None:
        """Restore the revision that request `number` has created."""
        later = [release for release in self._history if release.number > number]
        undone = [] if number in self._abandoned else later
        self._chosen.update(versions.items() if undone else ())
        self._undo(undone, versions)

    def roll_back_service(self, name: str) -> None:
        """Undo the last change of one service, which may be a rollback."""
        service = self.services[name]
        version, abandoned = service.previous, service.released
        last = next((r for r in reversed(self._history) if name in r.before), None)
        if release := self._find_unfinished_deploy(name):
            release.after[name], release.is_paused, release.is_withdrawn = version, True, True
            release.failed = ""
            release.waiting.discard(name)
        elif last and (
            not service.has_undone or (last.is_withdrawn and last.before[name] == version)
        ):
            if last.before[name] == version:
                # An earlier release from the same version has failed, and is undone as well.
                changes = [r for r in reversed(self._history) if name in r.before]
                for undone in list(takewhile(lambda r: r.before[name] == version, changes)):
                    self._detach(undone, name)
            elif last in self._open:
                self._commit_separately(last, name)
        else:
            self._history.append(Release("update", self.number, {name: abandoned}, {name: version}))
        self._restore(name, version)
        service.has_undone = not service.has_undone
        service.previous = 0 if abandoned == version else abandoned

    # Releases

    def _open_release(
        self, new: Release, versions: Versions, *, is_undo: bool = False, is_repeated: bool = False
    ) -> None:
        is_whole = len(versions) == len(self.services)
        changed = {
            name
            for name, version in versions.items()
            if version != self.get_requested(name) or self._is_retry(name)
        }
        # A retry changes nothing that could be undone, unless it replaces a deploy or an update.
        is_retry = all(versions[name] == self.get_requested(name) for name in changed)
        is_retry &= is_repeated or new.kind == "rollback"
        new.before = {n: self.services[n].restored or self.services[n].released for n in changed}
        new.after = {name: versions[name] for name in changed}
        for old in tuple(self._open):
            shared = changed & old.after.keys()
            is_replaced = (is_whole and old.is_paused) or not all(
                self._is_finished(old, name) for name in shared
            )
            if is_replaced and old.kind != "rollback":
                if is_retry and not is_undo and old.kind == "deploy":
                    new.number = old.number
                is_retry &= old not in self._history
                self._discard(old)
                new.before |= old.before
                new.after = old.after | new.after
                new.waiting |= old.waiting
            else:
                old.is_paused &= not is_replaced
                if old.kind == "rollback":
                    # It has committed its specs, except for a canary that it has left waiting.
                    new.before |= {name: old.after[name] for name in shared - {CANARY}}
                # A deploy takes over the removals of a rollback that it interrupts.
                names = old.after if is_replaced and new.kind != "update" else ()
                for name in (n for n in names if not (old.after[n] or versions.get(n))):
                    new.before[name], new.after[name] = self.services[name].released, 0
                    shared.add(name)
                for name in shared:
                    self._commit_separately(old, name)
        self._open.append(new)
        if not (is_undo or is_retry):
            self._history.append(new)
        for name in new.after.keys() & versions.keys():
            version = new.after[name] = versions[name]
            new.waiting.discard(name)
            if version and new.kind == "rollback":
                self._restore(name, version)
            elif version == self.services[name].target or new.kind == "update":
                self._apply(name, version)
            elif version:
                new.waiting.add(name)
        self._start(new, new.waiting & versions.keys())

    def _undo(self, undone: list[Release], versions: Versions) -> None:
        for release in undone:
            self._discard(release)
        rollback = Release("rollback", self.number, {}, {}, keep=True)
        self._open_release(rollback, versions, is_undo=bool(undone))

    def _fail(self, name: str) -> None:
        service, release = self.services[name], self._find_open(name)
        service.has_failed = True
        if release and name in release.waiting:
            release = None
        if release and not release.is_paused:
            release.failed = name
            self._fail_release(release)
        is_kept = name == STORAGE or (release and release.keep and name != CANARY)
        if service.has_failed and service.target != service.released and not is_kept:
            self._restore(name, service.released)
            if release and release.kind == "update":
                self._discard(release)

    def _fail_release(self, release: Release) -> None:
        versions, writer = dict(release.before), self.services[STORAGE]
        if writer.is_stalled and not writer.serving and not writer.has_failed:
            # With no task to stop first, its node may start the new one at any time.
            self.data = writer.target
        is_partial = versions.get(STORAGE, self.data) != self.data
        if is_partial:
            versions[STORAGE] = self.data
        if release.kind != "deploy" or release.keep or versions == release.after:
            release.is_paused = True
            return
        if is_partial:
            if (STORAGE, self.data) in self.crashing:
                release.after[STORAGE] = self.data
            self._commit_separately(release, STORAGE)
        for name, version in release.before.items():
            self.services[name].restored = version if version == self.services[name].target else 0
        self._discard(release)
        for name, version in versions.items():
            if not version:
                self.services[name] = Service(0, 0, released=0)
            elif version != self.services[name].target:
                self._restore(name, version)

    def _advance(self, release: Release) -> bool:
        """Start a service, or fail or commit the release, and return whether that was possible."""
        unfinished = {
            n for n, v in release.after.items() if v and not self._is_finished(release, n)
        }
        started = ((self.services[n], release.after[n]) for n in unfinished - release.waiting)
        if any(service.has_failed or service.target != version for service, version in started):
            self._fail_release(release)
            return True
        if not unfinished:
            self._open.remove(release)
            if release.kind != "rollback":
                self._make_latest(release)
            self.services |= {
                n: Service(0, 0, released=0) for n, v in release.after.items() if not v
            }
        return not unfinished or self._start(release, release.waiting)

    def _start(self, release: Release, names: set[str]) -> bool:
        """Start the waiting services whose dependency is met, and return whether there are any."""
        met = {
            name
            for name, service in self.services.items()
            if service.serving and (name not in release.after or self._is_finished(release, name))
        }
        ready = {name for name in names if self._dependencies.get(name) in (None, *met)}
        for name in ready:
            self._apply(name, release.after[name])
            self._withdrawn_by.get(release.number, set()).discard((name, release.after[name]))
        release.waiting -= ready
        return bool(ready)

    def _commit_separately(self, release: Release, name: str) -> None:
        if release in self._history:
            part = replace(
                release, before={name: release.before[name]}, after={name: release.after[name]}
            )
            self._history.insert(self._history.index(release), part)
        self._detach(release, name)

    def _detach(self, release: Release, name: str) -> None:
        del release.before[name], release.after[name]
        if not release.before and release in self._history:
            self._history.remove(release)

    def _discard(self, release: Release) -> None:
        self._abandoned.add(release.number)
        self._open = [other for other in self._open if other is not release]
        self._history = [other for other in self._history if other is not release]

    def _make_latest(self, release: Release) -> None:
        self._history.sort(key=lambda other: other is release)

    def _find_open(self, name: str) -> Release | None:
        return next((release for release in self._open if name in release.after), None)

    def _find_unfinished_deploy(self, name: str) -> Release | None:
        release = self._find_open(name)
        is_unfinished = (
            release and release.kind == "deploy" and not self._is_finished(release, name)
        )
        return release if is_unfinished else None

    def _is_retry(self, name: str) -> bool:
        """Return whether requesting the same version of a service tries it again."""
        if release := self._find_open(name):
            return release.is_paused and not self._is_finished(release, name)
        return self.services[name].has_failed

    def _is_finished(self, release: Release, name: str) -> bool:
        service = self.services[name]
        return service.serving == service.target == release.after[name]

    # Rollouts

    def settle(self) -> None:
        """Finish all that can be finished. Bad versions fail last, one service at a time."""
        while True:
            failing = [name for name in self.services if not self._roll_out(name)]
            # A release is committed before the services that it has unblocked are rolled out.
            active = (r for r in tuple(self._open) if r in self._open and not r.is_paused)
            if sum(map(self._advance, active)):
                continue
            if not failing:
                return
            self._fail(failing[0])

    def _apply(self, name: str, version: int) -> None:
        service = self.services[name]
        if version != service.target:
            service.target, service.canary, service.previous = version, 0, service.released
            service.has_undone, service.restored = False, 0
            self._withdrawn.discard((name, version))
        service.has_failed = False

    def _restore(self, name: str, version: int) -> None:
        service = self.services[name]
        if version != service.target:
            self._withdrawn = {*self._withdrawn, (name, service.target)} - {(name, version)}
            service.target, service.canary, service.previous = version, 0, 0
            service.released, service.restored, service.is_restoring = version, 0, name == CANARY
            self.data = version if name == STORAGE else self.data
        service.has_failed = False

    def _roll_out(self, name: str) -> bool:
        """Start a service's target version if that is due. Return False if it is going to fail."""
        service = self.services[name]
        version = service.target
        if service.is_restoring and not service.is_stalled:
            service.is_restoring = False
            if (name, service.released) not in self.missing:
                service.serving = service.released
        if version == service.serving:
            service.released = version
            self.data = version if name == STORAGE else self.data
        if version in (service.serving, service.canary) or service.has_failed or service.is_stalled:
            return True
        if (name, version) in self.missing:
            return False
        if name == STORAGE:
            self.data, service.serving = version, 0
        if (name, version) in self.crashing:
            return False
        if name == CANARY and version != service.released:
            service.canary = version
        else:
            service.serving = service.released = version
        return True

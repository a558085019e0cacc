"""Chooses each service's digest, given what the registries have and what the services had before.

A service stays on its previous digest if the tag's new digest is the same image for its nodes, or
if it has storage and nothing asks for the new image. Jobs then follow the services whose image they
share, so that a migration or a backup never runs another version than its service.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from skep.domain.base import Pairs
from skep.domain.image_platforms import is_same_image
from skep.domain.messages.control import DeployStackRequest
from skep.domain.releases import step_parent
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.spec.container import PullPolicy
from skep.domain.spec.imagename import ImageName, parse_image
from skep.domain.spec.order import DependencyGraph
from skep.domain.spec.service import RunSpec, ServiceSpec, with_digest_of
from skep.errors import CallError, Code, Rejected
from skep.explain import images as explain
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.images.core.digests import (
    ImageLookup,
    Resolution,
    Resolutions,
    image_of,
    list_lookups,
)
from skep.manager.workloads.images.core.previous import Previous, PreviousImages


@dataclass(frozen=True)
class Pin:
    """The digest to store for a service, and the error if the lookup failed.

    Both are set if a previous digest is reused. Both are empty if the image needs no digest.
    """

    digest: str = ""
    platforms: Pairs = ()
    problem: str = ""
    is_fresh: bool = False
    """Whether the registry has just responded."""
    is_held: bool = False
    """Whether the tag has a newer image that the service does not take."""
    warning: str = ""

    def apply(self, spec: ServiceSpec) -> ServiceSpec:
        """Return a spec with this digest."""
        return with_digest_of(
            spec, RunSpec(image_digest=self.digest, image_platforms=self.platforms)
        )


def choose_pins(view: View, request: Any, results: Resolutions, now_ns: int) -> dict[str, Pin]:
    """Return the pin for each service in a request, by name.

    Call this in the request's transaction, so that it never restores a digest that another change
    has replaced while the registries were queried.

    Raises:
        CallError: Such a change requires another query, so the request must be repeated.
    """
    history = PreviousImages(view, request)
    chooser = _Chooser(view, history, list_lookups(view, request, history, now_ns), results)
    deploy = request if isinstance(request, DeployStackRequest) else None
    if deploy is None or not (deploy.rollback or deploy.keep_images or deploy.promotion):
        chooser.align_jobs(deploy)
    return chooser.pins


class _Chooser:
    def __init__(
        self,
        view: View,
        history: PreviousImages,
        lookups: Iterable[ImageLookup],
        results: Resolutions,
    ) -> None:
        self._view = view
        self._history = history
        self._results = results
        self._requested = {item.spec.name: item for item in lookups}
        self.pins = {name: self._choose(item) for name, item in self._requested.items()}

    def _choose(self, item: ImageLookup) -> Pin:
        old = Pin() if item.previous is None else Pin(item.previous.digest, item.previous.platforms)
        if not item.query:
            service = self._view.named(Service, item.spec.name) if item.previous else None
            return dataclasses.replace(old, problem=service.image_problem if service else "")
        result = self._results.get((item.query, item.stack))
        if result is None:
            raise CallError(Code.UNAVAILABLE, f"service {item.spec.name!r} has just changed")
        if not image_of(item.spec):
            return Pin(platforms=result.platforms)
        if not result.digest:
            return dataclasses.replace(old, problem=result.problem)
        if item.previous is None:
            return Pin(result.digest, result.platforms, is_fresh=True)
        return self._compare(item, item.previous, result)

    def _compare(self, item: ImageLookup, previous: Previous, result: Resolution) -> Pin:
        """Choose between a service's previous digest and the one that its tag has now."""
        old = Pin(previous.digest, previous.platforms, is_fresh=True)
        new, spec = Pin(result.digest, result.platforms, is_fresh=True), item.spec
        is_same, is_deleted = self._is_same(spec, old, new), old.digest in result.deleted_digests
        if is_same and not is_deleted:
            return old
        reason = "" if item.is_requested else self._find_reason_to_keep(item)
        if is_same and not (reason and previous.is_deployed):
            warning = explain.describe_repinned(spec) if previous.is_deployed else ""
            return dataclasses.replace(new, warning=warning)
        if not reason:
            return new
        if is_same:
            return dataclasses.replace(old, warning=explain.describe_deleted(spec))
        warning = explain.describe_held(
            old.apply(spec), reason, is_deleted=is_deleted, is_deployed=previous.is_deployed
        )
        return dataclasses.replace(old, is_held=True, warning=warning)

    def _is_same(self, spec: ServiceSpec, old: Pin, new: Pin) -> bool:
        try:
            return is_same_image(old.apply(spec), new.digest, new.platforms, self._view.all(Node))
        except Rejected:
            return False  # A constraint is invalid. Validation reports that with its location.

    def _find_reason_to_keep(self, item: ImageLookup) -> str:
        """Return why a service does not follow its tag unless asked to, or "" if it does."""
        previous, policy = item.previous, item.spec.task.run.container.pull_policy
        if previous is None or policy is PullPolicy.ALWAYS:
            return ""
        if self._history.has_storage(item.spec, previous):
            return "it has storage"
        return "of its pull_policy" if policy is PullPolicy.MISSING and previous.digest else ""

    # ---------------------------------------------------------------------------------------- jobs

    def align_jobs(self, deploy: DeployStackRequest | None) -> None:
        """Give each job the digest of the long-running service that has the same reference."""
        tagged = [item for item in self._requested.values() if image_of(item.spec)]
        stack = self._view.named(Stack, tagged[0].stack) if tagged else None
        is_whole = deploy is not None and not deploy.partial
        others = [] if stack is None or is_whole else self._list_others(stack)
        groups: dict[ImageName, list[ImageLookup]] = {}
        for item in (*tagged, *others):
            groups.setdefault(parse_image(item.spec.task.run.image), []).append(item)
        order = (
            *(() if deploy is None else deploy.spec.dependencies),
            *(() if stack is None or is_whole else stack.spec.dependencies),
        )
        for group in (group for group in groups.values() if len(group) > 1):
            services = [item for item in group if not item.spec.mode.is_job]
            jobs = [item for item in group if item.spec.mode.is_job]
            if deploy is not None:
                self._align_group(jobs, services, DependencyGraph(order))
                continue
            # Docker clients deploy one service at a time, so the others may still change.
            keeping = [item for item in services if self._find_reason_to_keep(item)]
            queried = [job for job in jobs if job.query]
            self._align_group(queried, keeping, DependencyGraph(order))

    def _list_others(self, stack: Stack) -> list[ImageLookup]:
        """Return the stack's services that the request leaves as they are."""
        rows = (self._view.named(Service, spec.name) for spec in stack.spec.services)
        return [
            ImageLookup(row.spec, stack.name, previous=self._history.find(row.spec, stack.name))
            for row in rows
            if row is not None and row.name not in self._requested and image_of(row.spec)
        ]

    def _align_group(
        self, jobs: list[ImageLookup], services: list[ImageLookup], graph: DependencyGraph
    ) -> None:
        if not (jobs and services):
            return
        needs = {item.spec.name: graph.find_dependencies(item.spec.name) for item in services}
        # A step follows its service, which another job may hold back.
        for job in sorted(jobs, key=lambda job: step_parent(job.spec.name) in needs):
            name = job.spec.name
            parent = [item for item in services if item.spec.name == step_parent(name)]
            dependents = [item for item in services if name in needs[item.spec.name]]
            owner = max(parent or dependents or services, key=lambda item: self._rank(job, item))
            if name not in self._requested:
                self._warn_of_skipped(job, owner)
            elif parent or owner.is_requested or not _is_independent(job):
                self._follow(job, owner)
                if not parent and self._pin_of(owner).is_held:
                    self._hold_dependents(job, owner, dependents)

    def _rank(self, job: ImageLookup, service: ImageLookup) -> tuple[bool, ...]:
        """Rank the services that a job may follow. Their digests differ if only some have storage.

        Unless one of them is updated on request, the job stays with those that it ran with before.
        """
        old, own = _digest_of(service.previous), _digest_of(job.previous)
        is_updated = self._pin_of(service).digest != old
        keeps = bool(self._find_reason_to_keep(service))
        return service.is_requested and is_updated, old == own != "", keeps, is_updated

    def _pin_of(self, item: ImageLookup) -> Pin:
        previous = item.previous
        unchanged = Pin() if previous is None else Pin(previous.digest, previous.platforms)
        return self.pins.get(item.spec.name, unchanged)

    def _follow(self, job: ImageLookup, owner: ImageLookup) -> None:
        own, pin = self.pins[job.spec.name], self._pin_of(owner)
        if not (pin.digest or pin.is_held):
            return
        warning = ""
        if self._is_same(job.spec, own, pin):
            # Another digest of the same image would only run the job again.
            if own.digest == _digest_of(job.previous):
                pin = own
        elif job.query and own.digest and owner.spec.name not in self._requested:
            warning = explain.describe_follower(job.spec, owner.spec.name)
        if job.previous is not None and pin.is_held:
            old = Pin(job.previous.digest, job.previous.platforms)
            pin = old if self._is_same(job.spec, old, pin) else pin
        self.pins[job.spec.name] = dataclasses.replace(
            own, digest=pin.digest, platforms=pin.platforms, is_held=False, warning=warning
        )

    def _hold_dependents(
        self, job: ImageLookup, owner: ImageLookup, dependents: Iterable[ImageLookup]
    ) -> None:
        """Keep services from running a new image without the job that prepares for it."""
        for item in dependents:
            own = self.pins.get(item.spec.name)
            if own is None or own.is_held or item.is_requested:
                continue
            old = self._pin_of(owner)
            if item.previous is not None and item.previous.digest:
                old = Pin(item.previous.digest, item.previous.platforms)
            if not self._is_same(item.spec, old, own):
                reason = f"it depends on {job.spec.name}, which has the image of {owner.spec.name}"
                warning = explain.describe_held(old.apply(item.spec), reason)
                self.pins[item.spec.name] = Pin(
                    old.digest, old.platforms, is_held=True, warning=warning
                )

    def _warn_of_skipped(self, job: ImageLookup, owner: ImageLookup) -> None:
        """Warn if a partial deploy gives a service another image than one of its jobs has."""
        pin = self.pins.get(owner.spec.name)
        if pin is None or pin.digest == _digest_of(owner.previous):
            return
        if not self._is_same(job.spec, self._pin_of(job), pin):
            warning = pin.warning or explain.describe_skipped(job.spec, owner.spec.name)
            self.pins[owner.spec.name] = dataclasses.replace(pin, warning=warning)


def _is_independent(job: ImageLookup) -> bool:
    """Return whether a job asks for the latest image. Refresh intervals may be out of step."""
    return job.is_requested and not job.spec.task.run.container.pull_refresh_ns


def _digest_of(previous: Previous | None) -> str:
    return "" if previous is None else previous.digest

"""Releases of changes to single services, which front ends make without a stack file."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from skep.client.cluster import Cluster
from skep.client.errors import FailedPrecondition
from skep.client.stacks import build_release
from skep.domain.base import replace
from skep.domain.messages.control import ResolveImage, StackView
from skep.domain.messages.files import SecretView
from skep.domain.releases import list_image_jobs, needs_steps, step_jobs
from skep.domain.rows.objects import Service
from skep.domain.spec.imagename import is_same_reference
from skep.domain.spec.service import ServiceSpec, StackSpec


async def choose_stack_release(
    cluster: Cluster, before: Service, spec: ServiceSpec, resolve_image: ResolveImage
) -> ResolveImage | None:
    """Decide whether an update must deploy the service's stack, so that its steps and jobs follow.

    Args:
        cluster: The cluster.
        before: The service.
        spec: Its new spec.
        resolve_image: The policy that `Services.change` would get.

    Returns:
        The policy for `Stacks.release`, or None if the service can be updated by itself.
    """
    if before.stack_id is None:
        return None
    if resolve_image is ResolveImage.ALWAYS and await _shares_tag(cluster, before, spec):
        return resolve_image
    if not needs_steps(before.spec, spec):
        return None
    return resolve_image if resolve_image is ResolveImage.NEVER else ResolveImage.CHANGED


async def _shares_tag(cluster: Cluster, before: Service, spec: ServiceSpec) -> bool:
    """Return whether an update keeps a service's tag, and steps or jobs must follow its digest."""
    image = spec.task.run.image
    if "@" in image or not is_same_reference(before.spec.task.run.image, image):
        return False
    stack = (await cluster.stacks.status(before.stack_id or "")).stack
    is_declared = any(item.name == spec.name for item in stack.spec.services)
    has_jobs = bool(step_jobs(spec) or list_image_jobs(stack.spec.services, spec))
    return is_declared and has_jobs and stack.preview is None


class SecretUsers(NamedTuple):
    """Services that get a secret's new value in one release."""

    services: Sequence[Service]
    stack: StackView | None = None
    """The stack to deploy, or None for a single service that no stack file defines."""

    def build_stack(self, old: SecretView, name: str, id_: str = "") -> tuple[StackSpec, bool]:
        """Return the spec that uses another secret in place of `old`, and whether it is partial."""
        assert self.stack is not None, self.services
        specs = [replace_secret(service.spec, old, name, id_) for service in self.services]
        return build_release(self.stack, specs)


async def group_secret_users(cluster: Cluster, secret: SecretView) -> list[SecretUsers]:
    """Return the services that use a secret, grouped by release.

    Raises:
        FailedPrecondition: No service uses the secret as a file or in a variable.
    """
    views = await cluster.services.list() if secret.services else ()
    users = [view.service for view in views if _is_using(view.service, secret)]
    # Pre-start steps are derived from their service.
    steps = {job.name for service in users for job in step_jobs(service.spec)}
    remaining = {service.name: service for service in users if service.name not in steps}
    groups = []
    for stack_id in sorted({service.stack_id for service in users if service.stack_id}):
        view = await cluster.stacks.status(stack_id)
        if members := list(_take_declared(remaining, view)):
            groups.append(SecretUsers(members, view))
    groups += (SecretUsers([service]) for service in remaining.values())
    if not groups:
        raise FailedPrecondition(f"no service uses secret {secret.name} as a file or in a variable")
    return groups


def _is_using(service: Service, secret: SecretView) -> bool:
    is_current = not service.is_removing and service.one_off is None
    return is_current and any(use.id == secret.id for use in service.spec.task.run.secrets)


def _take_declared(services: dict[str, Service], view: StackView) -> Iterable[Service]:
    for spec in view.stack.spec.services:
        if spec.name in services and services[spec.name].stack_id == view.stack.id:
            yield services.pop(spec.name)


def replace_secret(spec: ServiceSpec, old: SecretView, name: str, id_: str = "") -> ServiceSpec:
    """Return a spec that has another secret at the same paths and in the same variables."""
    secrets = tuple(
        replace(use, name=name, id=id_, target=use.target or use.name) if use.id == old.id else use
        for use in spec.task.run.secrets
    )
    return replace(spec, task=replace(spec.task, run=replace(spec.task.run, secrets=secrets)))

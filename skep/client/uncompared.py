"""Plans stack files without running their commands, builds or sops.

The plan assumes that their results are the same as in the last deploy, and lists them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from skep.client.errors import NotFound
from skep.domain.base import replace
from skep.domain.digest import UNPUSHED_DIGEST
from skep.domain.messages.planning import PlannedChange, PlannedService, PlanStackResponse
from skep.domain.rows.images import map_images, named_images
from skep.domain.spec.service import ServiceSpec
from skep.stackfile import ParsedStack
from skep.stackfile.files import UNKNOWN

if TYPE_CHECKING:
    from skep.client.stacks import Stacks


def list_unknown_secrets(stack: ParsedStack) -> tuple[str, ...]:
    """Return the names of the secrets that have a placeholder instead of their content."""
    return tuple(secret.name for secret in stack.secrets if secret.data == UNKNOWN)


async def with_deployed_images(stacks: Stacks, stack: ParsedStack) -> ParsedStack:
    """Return the stack with the last deployed image of each build, or else with a new image."""
    try:
        deployed: Sequence[ServiceSpec] = (await stacks.get(stack.spec.name)).spec.services
    except NotFound:
        deployed = ()
    new = {item.cluster_image: f"{item.cluster_image}@{UNPUSHED_DIGEST}" for item in stack.builds}

    def substitute(spec: ServiceSpec) -> ServiceSpec:
        images = (image for old in deployed if old.name == spec.name for image in _images(old))
        known = {image.partition("@")[0]: image for image in images if "@" in image}
        return map_images(spec, lambda name: known.get(name, new[name]) if name in new else name)

    services = tuple(map(substitute, stack.spec.services))
    return stack._replace(spec=replace(stack.spec, services=services))


def mark_uncompared(
    plan: PlanStackResponse, stack: ParsedStack, *, has_builds: bool
) -> PlanStackResponse:
    """Add what was not compared to a plan. The services that use it are not reported as unchanged.

    Args:
        plan: The plan for `stack`.
        stack: The stack as it was read, before `with_deployed_images`.
        has_builds: Whether a deploy would build the stack's images.
    """
    secrets = list_unknown_secrets(stack)
    builds = {item.cluster_image: item.key for item in stack.builds if has_builds}
    subjects = [f"the variables in {path}" for path in stack.unread_files]
    affected = set()
    for spec in stack.spec.services:
        names = (use.name for use in spec.task.run.secrets if use.name in secrets)
        uses = [f"secret {name.removeprefix(f'{stack.spec.name}_')}" for name in names]
        uses += (f"the source of {builds[image]}" for image in _images(spec) if image in builds)
        subjects += uses
        if uses or stack.unread_files:
            affected.add(spec.name)

    def mark(service: PlannedService) -> PlannedService:
        is_unknown = service.change is PlannedChange.NONE and service.name in affected
        return replace(service, change=PlannedChange.UNKNOWN) if is_unknown else service

    services = tuple(map(mark, plan.services))
    return replace(plan, services=services, uncompared=tuple(dict.fromkeys(subjects)))


def _images(spec: ServiceSpec) -> list[str]:
    return [image for image, _ in named_images(spec)]

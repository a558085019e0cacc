"""Resolves references to the images that other services of the same stack build.

In Compose, `build` tags its result with the service's `image`, or with "PROJECT-SERVICE", and other
services can run that name. Nodes do not have the build machine's tags, so such references are
rewritten to the image's name in the built-in registry.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Sequence

from skep.domain.options.option import with_value
from skep.domain.rows.images import map_images
from skep.domain.spec.container import ContainerSpec, PullPolicy
from skep.domain.spec.service import DOCKER, ServiceSpec
from skep.stackfile.build import IMAGE, PULL_POLICY, ImageBuild, find_builds
from skep.stackfile.reader import Cursor
from skep.stackfile.service import ParsedService


def link_images(
    services: Sequence[ParsedService], cursors: dict[str, Cursor]
) -> list[ParsedService]:
    """Return the services with their references to built images rewritten.

    `cursors` holds each service's position by full name. A reference that matches several different
    builds is recorded as an error there.
    """
    counts = Counter(service.build.repository for service in services if service.build)
    services = [_with_unique_repository(service, counts) for service in services]
    builds = [service.build for service in services if service.build]
    return [
        service._replace(spec=_link(service.spec, builds, cursors[service.spec.name]))
        for service in services
    ]


def _with_unique_repository(service: ParsedService, counts: Counter[str]) -> ParsedService:
    """Separate services such as "a.b" and "a-b", which have the same normalized name."""
    build = service.build
    if build is None or counts[build.repository] == 1 or build.repository.endswith(f"/{build.key}"):
        return service
    suffix = hashlib.sha256(build.key.encode()).hexdigest()[:8]
    build = build._replace(repository=f"{build.repository}-{suffix}")
    return service._replace(spec=with_value(service.spec, IMAGE, build.cluster_image), build=build)


def _link(spec: ServiceSpec, builds: Sequence[ImageBuild], cursor: Cursor) -> ServiceSpec:
    run = spec.task.run
    if not builds or spec.task.engine != DOCKER or run.container.pull_policy is PullPolicy.ALWAYS:
        return spec

    def resolve(image: str) -> str:
        matches = find_builds(builds, image)
        if len(matches) > 1:
            cursor.add_deploy_error(
                f"image '{image}' is ambiguous, because '{matches[0].key}' and '{matches[1].key}' "
                "build different images with this name; give each build its own 'image'"
            )
        return matches[0].cluster_image if matches else image

    linked = map_images(spec, resolve)
    if linked.task.run.image == run.image:
        return linked
    # A policy of "never" stops Compose from pulling the name, but nodes must fetch the image.
    return with_value(linked, PULL_POLICY, ContainerSpec().pull_policy)

"""Decides whether this node can delete its copy of an image.

An image that a service or a retained revision needs is deleted only if it is available from a
source that nodes never clean up: its registry, or the cluster's image store. Copies in other nodes'
engines and caches do not count, so nodes that free space concurrently never rely on each other.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from dataclasses import dataclass

from skep.domain.messages.images import GetImageNeedsRequest, ImageNeeds, NeededImage
from skep.domain.messages.session import RegistryCredentials
from skep.domain.spec.imagename import ImageName, parse_image
from skep.errors import CallError, Retryable
from skep.runtime.env import Env
from skep.worker.images.managers import ManagerClient

# A registry that is slower than this is considered down, and its images are retained.
REGISTRY_DEADLINE_S = 5.0
REGISTRY_REQUESTS = 8


@dataclass
class NeedChecker:
    """Checks which local images are still needed.

    `digest_of` queries a registry and returns "" if it does not serve the image. `logins` returns
    the registry credentials available on this node.
    """

    env: Env
    managers: ManagerClient
    digest_of: Callable[[ImageName, RegistryCredentials | None], Awaitable[str]]
    logins: Callable[[], Iterable[RegistryCredentials]] = tuple

    async def needs(self, images: Mapping[str, Collection[str]]) -> dict[str, list[NeededImage]]:
        """Return the uses of each image, given its references. An unneeded image maps to [].

        Raises:
            Retryable: No manager responds.
        """
        references = tuple(sorted({name for names in images.values() for name in names}))
        needed: tuple[NeededImage, ...] = ()
        if references:
            try:
                request = GetImageNeedsRequest(references=references)
                needed = (
                    await self.managers.call("Images/GetImageNeeds", request, ImageNeeds)
                ).images
            except CallError as error:
                raise Retryable(f"cannot check which images are needed: {error.message}") from error
        return {
            key: [need for need in needed if need.reference in names]
            for key, names in images.items()
        }

    async def expendable(
        self, images: Mapping[str, Collection[str]], *, include_needed: bool
    ) -> set[str]:
        """Return the images that can be deleted; see `skep.worker.engine.protocol.NodeOffers`."""
        needs = await self.needs(images)
        expendable = {key for key in images if not needs[key]}
        slots = asyncio.Semaphore(REGISTRY_REQUESTS)

        async def check(key: str) -> None:
            async with slots:
                if all([await self._can_fetch(need, images[key]) for need in needs[key]]):
                    expendable.add(key)

        keys = [key for key in images if needs[key] and include_needed]
        if checks := [self.env.spawn(f"images/check/{key}", check(key)) for key in keys]:
            try:
                await asyncio.wait(checks, timeout=REGISTRY_DEADLINE_S)
            finally:
                for task in checks:
                    task.cancel()
        return set(expendable)

    async def _can_fetch(self, need: NeededImage, references: Collection[str]) -> bool:
        if need.is_stored or not need.source:
            return need.is_stored
        name = parse_image(need.source)
        logins = [
            login for login in self.logins() if login.server.rpartition("@")[2] == name.server
        ]
        for login in (None, *logins):
            # If the tag has moved, pulling it would fetch different content.
            if await self.digest_of(name, login) in references:
                return True
        return False

"""Builds each distinct image of a stack once, and identifies it by what this run built.

Other checkouts may build with the same engine at the same time, so no shared tag is ever read. Each
build writes to a random tag, which works with every builder, and is then known by its image ID.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import tempfile
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path

from skep.build import bases
from skep.build.builder import build_all, is_true
from skep.build.engine import CommandError, Engine, LocalImage
from skep.build.reporting import Reporter
from skep.domain.spec.imagename import BUILTIN_REGISTRY
from skep.errors import ErrorKind, OperationError
from skep.stackfile.build import ImageBuild, find_builds

# Images retained per service on the build machine. The cluster retains its own for rollbacks.
RETAINED_IMAGES = 5
# No build takes this long, so an older temporary tag belongs to a run that was killed.
ABANDONED_AFTER_S = 86400
_BUILT, _TEMPORARY = "built-", "building-"


class LocalBuilds:
    """The builds of one run. Call `retain` afterward, even if a build failed."""

    def __init__(self, engine: Engine, stack: str, builds: Sequence[ImageBuild]) -> None:
        self._engine = engine
        self._stack = stack
        self._builds = builds
        self._id = f"{_timestamp(time.time())}-{secrets.token_hex(8)}"
        self._temporary: list[str] = []
        self._groups: dict[str, list[ImageBuild]] = {}
        """Services with equal builds, by the key of the first."""
        self._leaders: dict[str, str] = {}
        for build in builds:
            leader = next(other for other in builds if other.is_same_image(build))
            self._groups.setdefault(leader.key, []).append(build)
            self._leaders[build.key] = leader.key
        self.images: dict[str, LocalImage] = {}
        """The images built so far, by the key of the first service that has the build."""

    def image_of(self, build: ImageBuild) -> LocalImage:
        """Return the image that `run` built for a service."""
        return self.images[self._leaders[build.key]]

    async def run(self, keys: Collection[str], reporter: Reporter) -> None:
        """Build the images of these services, after the images that they are built on.

        Raises:
            OperationError: A build failed, or its base image is ambiguous or circular.
        """
        pending: dict[str, Mapping[str, str]] = {}
        queue = [self._leaders[key] for key in keys]
        for key in queue:
            if key not in pending:
                pending[key] = self._find_bases(self._groups[key][0])
                queue += pending[key].values()
        while pending:
            ready = {k: v for k, v in pending.items() if self.images.keys() >= set(v.values())}
            if not ready:
                names = ", ".join(f"'{key}'" for key in pending)
                raise OperationError(
                    f"{self._groups[min(pending)][0].location}: circular dependency between the "
                    f"base images of {names}; rename an 'image' that shadows a registry image",
                    ErrorKind.INVALID,
                )
            await self._build(ready, reporter)
            pending = {key: needs for key, needs in pending.items() if key not in ready}

    def _find_bases(self, build: ImageBuild) -> Mapping[str, str]:
        """Return the services that build this image's base images, by image name."""
        leaders = {}
        other_builds = [other for other in self._builds if not other.is_same_image(build)]
        # With `pull`, the builder takes all base images from their registries.
        for name in () if is_true(build.options.get("pull")) else bases.list_bases(build):
            # A build that extends the image whose name it takes refers to the registry's image.
            if find_builds(self._groups[build.key], name):
                continue
            matches = find_builds(other_builds, name)
            if len(matches) > 1:
                raise OperationError(
                    f"{build.location}: base image '{name}' is ambiguous, because "
                    f"'{matches[0].key}' and '{matches[1].key}' build different images with this "
                    "name; give each build its own 'image'",
                    ErrorKind.INVALID,
                )
            if matches:
                leaders[name] = self._leaders[matches[0].key]
        for key in bases.list_service_contexts(build):
            if key in self._leaders:
                leaders[f"service:{key}"] = self._leaders[key]
        return leaders

    async def _build(self, ready: Mapping[str, Mapping[str, str]], reporter: Reporter) -> None:
        """Build images whose base images are available."""
        with tempfile.TemporaryDirectory(prefix="skep-") as name:
            builds = {build.key: build for build in self._builds}
            for key in {*ready, *self.images}:
                needs = self._find_bases(builds[key]) if key in self.images else ready[key]
                tags = {base: await self._tag_as_base(leader) for base, leader in needs.items()}
                for build in self._groups[key]:
                    builds[build.key] = bases.with_bases(build, tags, Path(name))
            for key in ready:
                builds[key] = _with_all_tags(builds[key], self._groups[key])
            names = {key: self._output(leader) for key, leader in self._leaders.items()}
            self._temporary += [names[key] for key in ready]
            selected = [builds[key] for key in ready]
            # Compose builds the services that are used as contexts itself, from its cache.
            unselected = [build for key, build in builds.items() if key not in ready]
            contexts = unselected if any(map(bases.list_service_contexts, selected)) else []
            await build_all(self._engine, self._stack, (selected, contexts), names, reporter)
        for build in selected:
            try:
                self.images[build.key] = await self._engine.inspect_image(names[build.key])
            except CommandError as error:
                raise OperationError(
                    f"{build.location}: the image for '{build.key}' is missing from the engine "
                    f"after the build; select a builder that loads its results: {error}"
                ) from None

    def _repository(self, key: str) -> str:
        return f"{BUILTIN_REGISTRY}/{self._groups[key][0].repository}"

    def _output(self, key: str) -> str:
        return f"{self._repository(key)}:{_TEMPORARY}{self._id}"

    async def _tag_as_base(self, key: str) -> str:
        """Give an image a tag that depends only on its ID, because Podman records the name."""
        image = self.images[key]
        name = f"{self._repository(key)}:id-{image.id.removeprefix('sha256:')}"
        try:
            await self._engine.call("tag", image.id, name)
        except CommandError as error:
            raise OperationError(f"failed to tag the image for '{key}': {error}") from None
        return name

    async def retain(self, *, set_names: bool) -> None:
        """Replace the temporary tags with timestamp tags, and remove the oldest timestamp tags.

        With `set_names`, the images also get the names that Compose gives them. An image that has
        other names or is used by a container is not deleted.
        """
        outdated = await asyncio.gather(*(self._retain(key, set_names) for key in self.images))
        if names := [*self._temporary, *(name for names in outdated for name in names)]:
            self._temporary = []
            with contextlib.suppress(CommandError):
                await self._engine.call("rmi", *names)

    async def _retain(self, key: str, set_names: bool) -> list[str]:
        repository, now = self._repository(key), time.time()
        names = [f"{repository}:{_BUILT}{_timestamp(now)}-{self._id[-8:]}"]
        if set_names:
            names += {local_name(build, self._stack) for build in self._groups[key]}
        calls = (self._engine.call("tag", self.images[key].id, name) for name in names)
        if isinstance((await asyncio.gather(*calls, return_exceptions=True))[0], Exception):
            self._temporary.remove(self._output(key))  # It is the image's only name.
        args = ("--no-trunc", "--format", "{{.Tag}} {{.ID}}", repository)
        with contextlib.suppress(CommandError):
            lines = (await self._engine.call("image", "ls", *args)).splitlines()
            return [f"{repository}:{tag}" for tag in outdated_tags(lines, now)]
        return []


def local_name(build: ImageBuild, stack: str) -> str:
    """Return the image's local name: the one in the stack file, or Compose's default."""
    if build.image and build.tags_image:
        return build.image
    return f"{stack}-{build.repository.partition('/')[2]}"


def _with_all_tags(build: ImageBuild, group: Iterable[ImageBuild]) -> ImageBuild:
    """Return a build that also sets the `tags` of the services that share it."""
    lists = (other.options.get("tags") for other in group)
    tags = dict.fromkeys(tag for tags in lists if isinstance(tags, list) for tag in tags)
    return build._replace(options={**build.options, "tags": list(tags)}) if tags else build


def _timestamp(seconds: float) -> str:
    return time.strftime("%Y%m%d-%H%M%S", time.gmtime(seconds))


def outdated_tags(lines: Iterable[str], now: float) -> list[str]:
    """Return the tags to remove, given lines of the form "TAG IMAGE_ID" and the current time.

    An image that was built more than once keeps only its latest tag. The tags of builds that may
    still be in progress are kept.
    """
    rows = sorted((line.split() for line in lines if line.strip()), reverse=True)
    retained: dict[str, str] = {}
    for tag, id_ in rows:
        if tag.startswith(_BUILT) and len(retained) < RETAINED_IMAGES:
            retained.setdefault(id_, tag)
    cutoff = f"{_TEMPORARY}{_timestamp(now - ABANDONED_AFTER_S)}"
    in_use = {*retained, *(id_ for tag, id_ in rows if tag.startswith(_TEMPORARY) and tag > cutoff)}
    return [
        tag
        for tag, id_ in rows
        if (tag.startswith(_BUILT) and tag not in retained.values())
        or (tag.startswith(_TEMPORARY) and tag < cutoff)
        or (tag.startswith("id-") and id_ not in in_use)
    ]

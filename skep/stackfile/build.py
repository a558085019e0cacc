"""`build:` of a service: how its image is built on the machine where the stack is deployed.

The image becomes one of the cluster's own. Its name there begins with the stack's, by which rights
are given: skep.internal/STACK/SERVICE.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from skep.domain.spec.imagename import DEFAULT_TAG, OWN_SERVER, parse_image
from skep.errors import Rejected
from skep.stackfile import keys
from skep.stackfile.files import Files, Origin
from skep.stackfile.merge import as_build
from skep.stackfile.paths import path_of
from skep.stackfile.reader import Place
from skep.stackfile.writer import tree_values, without_variables

IMAGE = "task.run.image"
PULL_POLICY = "task.run.container.pull_policy"
_PART = re.compile("[a-z0-9]+(?:(?:_|__|-+)[a-z0-9]+)*")
# What Docker takes from a server instead of a folder.
_REMOTE = re.compile(r"[a-z0-9+-]+://|git@|github\.com/|docker-image:|target:|service:")


class BuildSecret(NamedTuple):
    """A secret for the build, which the image doesn't get."""

    origin: Origin
    data: bytes


class ImageBuild(NamedTuple):
    """How the image of a service is built.

    `service` is its full name, and `key` the one in the file. `options` are Compose's keys under
    `build`, with absolute paths. `image` is the name that the file gives the image, if it does;
    in the cluster it is `repository` with `tag`. `platform` is the service's own, such as
    "linux/arm64". `secrets` are those of the file that the build may read, and `place` is where the
    file says all this. Unless `tags_image` is set, the build machine does not tag the result as
    `image`. With `hides_git`, the builder must not get any `.git` in its contexts.
    """

    service: str
    key: str
    options: Mapping[str, object]
    repository: str
    place: str
    image: str = ""
    tag: str = DEFAULT_TAG
    platform: str = ""
    secrets: Mapping[str, BuildSecret] = {}
    tags_image: bool = True
    hides_git: bool = False

    @property
    def own_image(self) -> str:
        """The name in the cluster, without the digest that it gets there."""
        return f"{OWN_SERVER}/{self.repository}:{self.tag}"

    def called(self, place: Place) -> ImageBuild:
        """The same with the image's name at this place. Raises StackFileError."""
        text = place.text().strip()
        try:
            tag = parse_image(text).tag if text else ""
        except Rejected as error:
            raise place.deploy_error(f"image: {error}") from None
        return self._replace(image=text, tag=tag or DEFAULT_TAG)


def read_build(place: Place, service: str, stack: str, secrets: Files) -> ImageBuild:
    """Read the section of a service with this full name. Raises StackFileError."""
    key = service.removeprefix(f"{stack}_")
    fields = Place(as_build(place.node), place.path, place.source, place.engine).fields(keys.BUILD)
    options = {name: _READERS.get(name, _plain)(at) for name, at in fields.found.items()}
    if "context" not in options:
        options["context"] = path_of(place, ".")
    if not _PART.fullmatch(stack):
        raise place.deploy_error(
            f"stack '{stack[:60]}' can't have images of its own, since their names begin with the "
            "stack's and are in small letters, with single - and _ between them; rename the stack"
        )
    used = {}
    if "secrets" in fields:
        for use in fields["secrets"].items():
            name = use.text() if use.is_scalar else use.fields(keys.BUILD_SECRET)["source"].text()
            found = secrets.by_key.get(name)
            if found is None or found.origin is None:
                raise use.deploy_error(f"secret '{name[:60]}' has no content under 'secrets:'")
            used[name] = BuildSecret(found.origin, found.data)
    part = key if _PART.fullmatch(key) else re.sub("[^a-z0-9]+", "-", key.lower()).strip("-")
    return ImageBuild(
        service=service,
        key=key,
        options=options,
        repository=f"{stack}/{part}",
        place=place.where(),
        secrets=used,
    )


def build_values(builds: Iterable[ImageBuild]) -> dict[str, Any]:
    """The parts of a stack file that describe these builds: `services`, and `secrets` if they have
    any."""
    services: dict[str, Any] = {}
    secrets: dict[str, Any] = {}
    for build in builds:
        said = {"image": build.image, "platform": build.platform, "build": dict(build.options)}
        services[build.key] = {key: value for key, value in said.items() if value}
        secrets |= {key: {at.origin.key: at.origin.value} for key, at in build.secrets.items()}
    found = {"services": services} | ({"secrets": secrets} if secrets else {})
    return {key: without_variables(value) for key, value in found.items()}


def with_builds(values: dict[str, Any], builds: Iterable[ImageBuild]) -> dict[str, Any]:
    """The values of a whole stack file, with how its images are built."""
    found = build_values(builds)
    services = dict(values["services"])
    for key, said in found["services"].items():
        rest = {name: value for name, value in services[key].items() if name != "image"}
        services[key] = {**said, **rest}
    secrets = {**found.get("secrets", {}), **values.get("secrets", {})}
    return {**values, "services": services} | ({"secrets": secrets} if secrets else {})


def is_remote(context: str) -> bool:
    """Whether a build's context isn't a folder of this machine."""
    return _REMOTE.match(context) is not None


def _plain(place: Place) -> Any:
    """Any value as it stands, with its variables replaced."""
    if place.is_list:
        return [_plain(item) for item in place.items()]
    if not place.is_scalar:
        return {key.text: _plain(value) for key, value in place.entries()}
    if not place.is_null:
        place.text()
    return tree_values(place.node)


def _context(place: Place) -> str:
    """The folder, as an absolute path, or what a server has."""
    text = place.text().strip()
    return text if is_remote(text) else path_of(place, text)


def _contexts(place: Place) -> dict[str, str]:
    found = place.variables({})
    return {
        name: text if is_remote(text) else path_of(place, text)
        for name, text in found.items()
        if text is not None
    }


def _variables(place: Place) -> dict[str, str]:
    """Variables with their values; one without a value that isn't set either is left out."""
    found = place.variables(place.source.environ)
    return {name: value for name, value in found.items() if value is not None}


_READERS: Mapping[str, Callable[[Place], Any]] = {
    "context": _context,
    "additional_contexts": _contexts,
    "args": _variables,
    "labels": lambda place: dict(place.labels()),
}

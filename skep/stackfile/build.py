"""Parses a service's `build:` section. Images are built on the machine that deploys the stack.

The image is stored in the built-in registry as skep.internal/STACK/SERVICE. Permissions are granted
by stack name.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from skep import portability
from skep.domain.secret_variables import REFERENCE
from skep.domain.spec.imagename import BUILTIN_REGISTRY, DEFAULT_TAG, parse_image
from skep.errors import Rejected
from skep.patterns import Pattern
from skep.stackfile import keys
from skep.stackfile.files import Files, Origin
from skep.stackfile.merge import as_build
from skep.stackfile.paths import resolve_path
from skep.stackfile.reader import Cursor
from skep.stackfile.writer import escape_dollars, tree_values

IMAGE = "task.run.image"
PULL_POLICY = "task.run.container.pull_policy"
PREVIEW_VARIABLE = "SKEP_PREVIEW"
_PART = Pattern("[a-z0-9]+(?:(?:_|__|-+)[a-z0-9]+)*")
# Build contexts that Docker does not read from a local directory.
_REMOTE = Pattern(r"[a-z0-9+-]+://|git@|github\.com/|docker-image:|target:|service:")


class BuildSecret(NamedTuple):
    """A secret that is available during the build but is not stored in the image."""

    origin: Origin
    data: bytes


class ImageBuild(NamedTuple):
    """The instructions for building a service's image."""

    service: str
    """Full name of the service."""
    key: str
    """Key of the service in the stack file."""
    options: Mapping[str, object]
    """The Compose keys under `build`, with paths made absolute."""
    repository: str
    """Repository of the image in the built-in registry."""
    location: str
    """Location of the `build` section, as file:line:column."""
    image: str = ""
    """The service's `image` value, if it has one."""
    tag: str = DEFAULT_TAG
    """Tag of the image in the built-in registry."""
    platform: str = ""
    """The service's platform, such as "linux/arm64"."""
    secrets: Mapping[str, BuildSecret] = {}
    """The secrets that the build can read, by their key in the stack file."""
    tags_image: bool = True
    """Whether the build machine tags the result as `image`."""
    hides_git: bool = False
    """Whether `.git` must be excluded from all build contexts."""
    projects: tuple[str, ...] = ()
    """The prefixes of the image's default names: its stack and, for a preview, the original."""

    @property
    def cluster_image(self) -> str:
        """The image reference in the built-in registry, without a digest."""
        return f"{BUILTIN_REGISTRY}/{self.repository}:{self.tag}"

    def is_same_image(self, other: ImageBuild) -> bool:
        """Return whether both builds have the same inputs, so that one build serves both."""

        def inputs(build: ImageBuild) -> tuple[object, ...]:
            options = {"dockerfile": "Dockerfile", **build.options, "tags": None}
            return {key: value for key, value in options.items() if value}, build.platform

        return inputs(self) == inputs(other)

    def with_image(self, cursor: Cursor) -> ImageBuild:
        """Return a copy that uses the given `image` value. Raise StackFileError if it is
        invalid.
        """
        text = cursor.text().strip()
        try:
            tag = parse_image(text).tag if text else ""
        except Rejected as error:
            raise cursor.deploy_error(f"image: {error}") from None
        return self._replace(image=text, tag=tag or DEFAULT_TAG)


def read_build(cursor: Cursor, service: str, stack: str, secrets: Files) -> ImageBuild:
    """Parse the `build` section of the service with this full name.

    Raises:
        StackFileError: The section is invalid, or the stack name is not valid in an image name.
    """
    key = service.removeprefix(f"{stack}_")
    fields = Cursor(as_build(cursor.node), cursor.path, cursor.source, cursor.engine).fields(
        keys.BUILD
    )
    options = {
        name: _READERS.get(name, _read_untyped)(child) for name, child in fields.by_key.items()
    }
    if any(REFERENCE.search(value) for value in options.get("args", {}).values()):
        fields["args"].add_deploy_error(
            '{{secret "KEY"}} is not supported in build arguments, which are stored in the image; '
            "use the build's 'secrets'"
        )
    if "context" not in options:
        options["context"] = _resolve_directory(cursor, ".")
    if not _PART.fullmatch(stack):
        raise cursor.deploy_error(
            f"cannot build images for stack '{stack[:60]}': the stack name is part of the image "
            "name, so it must be lowercase letters and digits, optionally separated by '-' or "
            "'_'; rename the stack"
        )
    build_secrets = {}
    if "secrets" in fields:
        for use in fields["secrets"].items():
            name = use.text() if use.is_scalar else use.fields(keys.BUILD_SECRET)["source"].text()
            secret = secrets.by_key.get(name)
            if secret is None or secret.origin is None:
                raise use.deploy_error(
                    f"build secret '{name[:60]}' is undefined or external; define its content in "
                    "the top-level 'secrets:' section"
                )
            build_secrets[name] = BuildSecret(secret.origin, secret.data)
    return ImageBuild(
        service=service,
        key=key,
        options=options,
        repository=name_repository(stack, key),
        location=cursor.location(),
        secrets=build_secrets,
        projects=(stack, stack.removesuffix(f"-{cursor.source.environ.get(PREVIEW_VARIABLE)}")),
    )


def find_builds(builds: Iterable[ImageBuild], image: str) -> list[ImageBuild]:
    """Return the distinct builds that Compose would tag with the name `image`."""
    name, matches = _normalize(image), list[ImageBuild]()
    for build in builds:
        names = (build.image or f"{project}-{build.key}" for project in build.projects)
        if name and name in map(_normalize, names) and not any(map(build.is_same_image, matches)):
            matches.append(build)
    return matches


def _normalize(image: str) -> str:
    try:
        return parse_image(image).text
    except Rejected:
        return ""


def build_values(builds: Iterable[ImageBuild]) -> dict[str, Any]:
    """Return the stack file's `services` and `secrets` sections for these builds."""
    services: dict[str, Any] = {}
    secrets: dict[str, Any] = {}
    for build in builds:
        service_values = {
            "image": build.image,
            "platform": build.platform,
            "build": dict(build.options),
        }
        services[build.key] = {key: value for key, value in service_values.items() if value}
        secrets |= {
            key: {secret.origin.key: secret.origin.value} for key, secret in build.secrets.items()
        }
    sections = {"services": services} | ({"secrets": secrets} if secrets else {})
    return {key: escape_dollars(value) for key, value in sections.items()}


def with_builds(values: dict[str, Any], builds: Iterable[ImageBuild]) -> dict[str, Any]:
    """Return the values of a stack file with the `build` sections added."""
    sections = build_values(builds)
    workloads = {name: dict(values[name]) for name in ("services", "jobs") if name in values}
    for key, build_keys in sections["services"].items():
        section = next(section for section in workloads.values() if key in section)
        rest = {name: value for name, value in section[key].items() if name != "image"}
        section[key] = {**build_keys, **rest}
    secrets = {**sections.get("secrets", {}), **values.get("secrets", {})}
    return values | workloads | ({"secrets": secrets} if secrets else {})


def is_remote(context: str) -> bool:
    """Return whether a build context is something other than a local directory."""
    return _REMOTE.match(context) is not None


def _read_untyped(cursor: Cursor) -> Any:
    """Read a value of any type as plain data, with variables interpolated."""
    if cursor.is_list:
        return [_read_untyped(item) for item in cursor.items()]
    if not cursor.is_scalar:
        return {key.text: _read_untyped(value) for key, value in cursor.entries()}
    if not cursor.is_null:
        cursor.text()
    return tree_values(cursor.node)


def _context(cursor: Cursor) -> str:
    """Read a build context: a local directory, made absolute, or a remote reference."""
    text = cursor.text().strip()
    return text if is_remote(text) else _resolve_directory(cursor, text)


def _resolve_directory(cursor: Cursor, text: str) -> str:
    """Return a path for the builder, which runs on this machine."""
    return portability.to_native_path(resolve_path(cursor, text))


def _contexts(cursor: Cursor) -> dict[str, str]:
    contexts = cursor.variables({})
    return {
        name: text if is_remote(text) else _resolve_directory(cursor, text)
        for name, text in contexts.items()
        if text is not None
    }


def _variables(cursor: Cursor) -> dict[str, str]:
    """Read build arguments, omitting any that have no value and are not set in the environment."""
    variables = cursor.variables(cursor.source.environ)
    return {name: value for name, value in variables.items() if value is not None}


_READERS: Mapping[str, Callable[[Cursor], Any]] = {
    "context": _context,
    "additional_contexts": _contexts,
    "args": _variables,
    "labels": lambda cursor: dict(cursor.labels()),
}


def name_repository(stack: str, key: str) -> str:
    """Return the repository in the built-in registry for the image of a service such as "web"."""
    component = key if _PART.fullmatch(key) else re.sub("[^a-z0-9]+", "-", key.lower()).strip("-")
    return f"{stack}/{component}"

"""Builds the images of a stack by Docker Compose, or where that is missing by the engine itself."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from skep.build.engine import PODMAN, Engine, watched
from skep.build.reporting import Reporter
from skep.client.adapters.project import BUILDER_FILES, GIT
from skep.errors import ErrorKind, OperationError
from skep.stackfile import ImageBuild, build_values
from skep.stackfile.build import is_remote

# Options of `docker build` and `podman build` by Compose's keys, for one value or for several.
_OPTIONS = {
    "target": "--target",
    "network": "--network",
    "shm_size": "--shm-size",
    "isolation": "--isolation",
    "cache_from": "--cache-from",
    "args": "--build-arg",
    "labels": "--label",
    "tags": "--tag",
    "ssh": "--ssh",
}
_SWITCHES = {"no_cache": "--no-cache", "pull": "--pull"}
_APART = {"context", "dockerfile", "dockerfile_inline", "platforms", "extra_hosts", "secrets"}


def local_name(build: ImageBuild, stack: str) -> str:
    """The image's name on the machine that builds it: the file's, or the one that Compose gives."""
    if build.image and build.tags_image:
        return build.image
    return f"{stack}-{build.repository.partition('/')[2]}"


def check_folders(builds: Sequence[ImageBuild]) -> None:
    """Raise OperationError if there is nothing to build from."""
    wrong = []
    for build in builds:
        context = str(build.options["context"])
        if is_remote(context):
            continue
        folder = Path(context)
        name = build.options.get("dockerfile")
        names = [str(name)] if name else ["Dockerfile", "Containerfile"]
        if not folder.is_dir():
            wrong.append(f"{build.place}: there is no folder {context}")
        elif "dockerfile_inline" not in build.options and not any(
            (folder / each).is_file() for each in names
        ):
            wrong.append(
                f"{build.place}: there is no {names[0]} in {context}, which says how to build the "
                f"image of '{build.key}'"
            )
    if wrong:
        raise OperationError(wrong[0], ErrorKind.INVALID, others=tuple(wrong[1:]))


async def build_all(
    engine: Engine, stack: str, builds: Sequence[ImageBuild], reporter: Reporter
) -> None:
    """Build these images of a stack. Their `platform` says for what. Raises OperationError."""
    with tempfile.TemporaryDirectory(prefix="skep-") as name:
        folder = Path(name)
        builds = hide_git(builds, folder)
        secrets = _written_secrets(builds, folder)
        if engine.compose:
            file = folder / "compose.json"
            file.write_text(json.dumps(_compose_file(stack, builds, secrets)))
            words = (*engine.compose, "--project-directory", name, "-f", str(file), "build")
            await _run(engine, words, builds, reporter)
            return
        for build in builds:
            command = (engine.program, *_own_command(engine, stack, build, secrets, folder))
            await _run(engine, command, (build,), reporter)


def hide_git(builds: Sequence[ImageBuild], directory: Path) -> list[ImageBuild]:
    """Return the builds with each context that must hide its `.git` replaced by a copy in
    `directory`. A `.dockerignore` would not do, since a pull request can change it.

    Raises:
        OperationError: A context cannot be copied.
    """
    copies: dict[str, str] = {}

    def replace_context(context: str) -> str:
        if context not in copies:
            copy = directory / f"context-{len(copies)}"
            copies[context] = context if is_remote(context) else _copy_without_git(context, copy)
        return copies[context]

    def replace_contexts(build: ImageBuild) -> ImageBuild:
        options = {**build.options, "context": replace_context(str(build.options["context"]))}
        if isinstance(contexts := options.get("additional_contexts"), Mapping):
            options["additional_contexts"] = {
                name: replace_context(context) for name, context in contexts.items()
            }
        return build._replace(options=options)

    return [replace_contexts(build) if build.hides_git else build for build in builds]


def _copy_without_git(context: str, copy: Path) -> str:
    """Return the path of the copy, or `context` if it has no `.git`."""

    def find_git(_: str, names: list[str]) -> list[str]:
        return [name for name in names if name.lower() == GIT]

    if not any(find_git(parent, [*dirs, *files]) for parent, dirs, files in os.walk(context)):
        return context
    try:
        shutil.copytree(context, copy, symlinks=True, ignore=find_git)
        for name in BUILDER_FILES:
            # A relative link was checked in the project, and may lead elsewhere from the copy.
            if (copy / name).is_symlink():
                (copy / name).unlink()
                shutil.copyfile(Path(context, name), copy / name)
    except OSError as error:
        raise OperationError(
            f"cannot copy the build context {context} without {GIT}: {error}"
        ) from None
    return str(copy)


async def _run(
    engine: Engine, words: Sequence[str], builds: Sequence[ImageBuild], reporter: Reporter
) -> None:
    # Notes on how an image was built have the time: an unchanged one would get a new digest.
    environ = {"BUILDX_NO_DEFAULT_ATTESTATIONS": "1", **engine.environ}
    if any("secrets" in build.options or "ssh" in build.options for build in builds):
        # Docker 20.10's own command needs to be asked for the builder that has them.
        environ.setdefault("DOCKER_BUILDKIT", "1")
    code = await watched(words, environ, reporter)
    if code:
        names = ", ".join(f"'{build.key}'" for build in builds)
        program = shlex.join(words[: 2 if words[0] == "docker" else 1])
        raise OperationError(
            f"{builds[0].place}: building the image of {names} has failed: {program} ended with "
            f"exit code {code}; nothing was deployed"
        )


def _written_secrets(builds: Sequence[ImageBuild], folder: Path) -> Mapping[str, str]:
    """The files with the builds' secrets, which only the user can read, by their keys."""
    found: dict[str, str] = {}
    for build in builds:
        for key, secret in build.secrets.items():
            file = folder / f"secret-{len(found)}"
            file.touch(mode=0o600)
            file.write_bytes(secret.data)
            found[key] = str(file)
    return found


def _compose_file(
    stack: str, builds: Sequence[ImageBuild], secrets: Mapping[str, str]
) -> Mapping[str, Any]:
    """A file with nothing but what is to be built, so that Compose needn't know the rest."""
    values = build_values(builds)
    for build in builds:
        values["services"][build.key]["image"] = local_name(build, stack)
    if secrets:
        values["secrets"] = {key: {"file": path} for key, path in secrets.items()}
    return {"name": stack, **values}


def _own_command(
    engine: Engine, stack: str, build: ImageBuild, secrets: Mapping[str, str], folder: Path
) -> list[str]:
    """The words after `docker` or `podman`. Raises OperationError for what only Compose can do."""
    options = build.options
    known = _OPTIONS.keys() | _SWITCHES.keys() | _APART
    if engine.program == PODMAN:
        known |= {"additional_contexts"}
    if unknown := options.keys() - known:
        raise OperationError(
            f"{build.place}: '{min(unknown)}' needs Docker Compose: install its plugin "
            "(docker-compose-plugin, or docker-compose-v2), or remove the key",
            ErrorKind.INVALID,
        )
    words = ["build", "--tag", local_name(build, stack)]
    for key, option in _OPTIONS.items():
        words += [word for value in _texts(options.get(key)) for word in (option, value)]
    words += [option for key, option in _SWITCHES.items() if _is_true(options.get(key))]
    for value in _texts(options.get("extra_hosts"), sign=":"):
        words += ["--add-host", value.replace("=", ":", 1)]
    for value in _texts(options.get("additional_contexts")):
        words += ["--build-context", value]
    for use in _uses(options.get("secrets")):
        source = str(use["source"])
        words += ["--secret", f"id={use.get('target') or source},src={secrets[source]}"]
    platforms = _texts(options.get("platforms")) or _texts(build.platform)
    if platforms:
        words += ["--platform", ",".join(platforms)]
    context = str(options["context"])
    if "dockerfile_inline" in options:
        file = folder / f"{build.key}.Dockerfile"
        file.write_text(str(options["dockerfile_inline"]))
        words += ["--file", str(file)]
    elif "dockerfile" in options:
        name = str(options["dockerfile"])
        words += ["--file", name if is_remote(context) else str(Path(context, name))]
    return [*words, context]


def _texts(value: Any, sign: str = "=") -> list[str]:
    """One value or several as texts; a map as "name=value"."""
    if value is None or value == "":
        return []
    if isinstance(value, Mapping):
        return [f"{name}{sign}{text}" for name, text in value.items()]
    return [str(each) for each in value] if isinstance(value, list) else [str(value)]


def _uses(value: Any) -> list[Mapping[str, Any]]:
    """Secrets of a build in their long form."""
    return [{"source": use} if isinstance(use, str) else use for use in value or ()]


def _is_true(value: object) -> bool:
    return str(value).lower() in ("true", "yes", "on", "1")

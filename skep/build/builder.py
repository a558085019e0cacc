"""Build a stack's images with Docker Compose, falling back to the engine's CLI."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from skep.build.engine import PODMAN, Engine, run_builder
from skep.build.reporting import Reporter
from skep.client.adapters.project import BUILDER_FILES, GIT
from skep.errors import ErrorKind, OperationError
from skep.stackfile import ImageBuild, build_values
from skep.stackfile.build import is_remote

# Maps Compose keys to `docker build` and `podman build` options that take one or more values.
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
_SPECIAL_KEYS = {
    "context",
    "dockerfile",
    "dockerfile_inline",
    "platforms",
    "extra_hosts",
    "no_cache_filter",
    "secrets",
}


def validate_contexts(builds: Sequence[ImageBuild]) -> None:
    """Raise OperationError if a build context or its Dockerfile does not exist."""
    errors = []
    for build in builds:
        context = str(build.options["context"])
        if is_remote(context):
            continue
        directory = Path(context)
        name = build.options.get("dockerfile")
        names = [str(name)] if name else ["Dockerfile", "Containerfile"]
        if not directory.is_dir():
            errors.append(f"{build.location}: build context directory {context} not found")
        elif "dockerfile_inline" not in build.options and not any(
            (directory / filename).is_file() for filename in names
        ):
            errors.append(
                f"{build.location}: cannot build the image for '{build.key}': {names[0]} not found "
                f"in {context}"
            )
    if errors:
        raise OperationError(errors[0], ErrorKind.INVALID, others=tuple(errors[1:]))


async def build_all(
    engine: Engine,
    stack: str,
    selection: tuple[Sequence[ImageBuild], Sequence[ImageBuild]],
    names: Mapping[str, str],
    reporter: Reporter,
) -> None:
    """Build images of a stack, each for its `platform`.

    Args:
        engine: The engine to build with.
        stack: Name of the stack.
        selection: The builds to run, and the builds that they may use as contexts.
        names: The name to give each image, by service key.
        reporter: Receives the builder's output.

    Raises:
        OperationError: A build failed, or it requires Docker Compose, which is not installed.
    """
    with tempfile.TemporaryDirectory(prefix="skep-") as name:
        directory = Path(name)
        defined = hide_git([*selection[0], *selection[1]], directory)
        builds, secrets = defined[: len(selection[0])], _write_secrets(defined, directory)
        if engine.compose:
            file = directory / "compose.json"
            file.write_text(json.dumps(_compose_file(stack, defined, names, secrets)))
            args = (*engine.compose, "--project-directory", name, "-f", str(file), "build")
            keys = [build.key for build in builds] if selection[1] else []
            await _run(engine, (*args, *keys), builds, reporter)
            return
        for build in builds:
            options = _build_args(engine, names[build.key], build, secrets, directory)
            await _run(engine, (engine.program, *options), (build,), reporter)


def hide_git(builds: Sequence[ImageBuild], directory: Path) -> list[ImageBuild]:
    """Replace build contexts with copies in `directory` that exclude `.git`.

    This applies only to builds with `hides_git` set. A `.dockerignore` file is not enough, because
    a pull request can change it.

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
    """Copy the context without `.git` and return the copy, or `context` if it has no `.git`."""

    def find_git(_: str, names: list[str]) -> list[str]:
        return [name for name in names if name.lower() == GIT]

    if not any(find_git(parent, [*dirs, *files]) for parent, dirs, files in os.walk(context)):
        return context
    try:
        shutil.copytree(context, copy, symlinks=True, ignore=find_git)
        for name in BUILDER_FILES:
            # Copy the link's target. The link was validated in its original location, and a
            # relative link could point somewhere else in the copy.
            if (copy / name).is_symlink():
                (copy / name).unlink()
                shutil.copyfile(Path(context, name), copy / name)
    except OSError as error:
        raise OperationError(
            f"cannot copy the build context {context} without {GIT}: {error}"
        ) from None
    return str(copy)


async def _run(
    engine: Engine, args: Sequence[str], builds: Sequence[ImageBuild], reporter: Reporter
) -> None:
    # Provenance attestations include a timestamp, which would give an unchanged image a new digest.
    environ = {"BUILDX_NO_DEFAULT_ATTESTATIONS": "1", **engine.environ}
    if any("secrets" in build.options or "ssh" in build.options for build in builds):
        # Docker 20.10 supports these only with BuildKit, which must be enabled explicitly.
        environ.setdefault("DOCKER_BUILDKIT", "1")
    code = await run_builder(args, environ, reporter)
    if code:
        names = ", ".join(f"'{build.key}'" for build in builds)
        program = shlex.join(args[: 2 if args[0] == "docker" else 1])
        raise OperationError(
            f"{builds[0].location}: failed to build the image for {names}: {program} exited with "
            f"code {code}; nothing was deployed"
        )


def _write_secrets(builds: Sequence[ImageBuild], directory: Path) -> Mapping[str, str]:
    """Write the build secrets to files with owner-only permissions. Return the paths by key."""
    paths: dict[str, str] = {}
    for build in builds:
        for key, secret in build.secrets.items():
            file = directory / f"secret-{len(paths)}"
            file.touch(mode=0o600)
            file.write_bytes(secret.data)
            paths[key] = str(file)
    return paths


def _compose_file(
    stack: str, builds: Sequence[ImageBuild], names: Mapping[str, str], secrets: Mapping[str, str]
) -> Mapping[str, Any]:
    """Return a Compose file containing only the build sections, so that Compose parses nothing
    else.
    """
    values = build_values(builds)
    for build in builds:
        values["services"][build.key]["image"] = names[build.key]
    if secrets:
        values["secrets"] = {key: {"file": path} for key, path in secrets.items()}
    return {"name": stack, **values}


def _build_args(
    engine: Engine, image: str, build: ImageBuild, secrets: Mapping[str, str], directory: Path
) -> list[str]:
    """Return the arguments for `docker` or `podman` that build one image.

    Raises:
        OperationError: The build uses a key that requires Docker Compose.
    """
    options = build.options
    if options.get("no_cache_filter"):
        # Podman and Docker's legacy builder cannot select stages, so rebuild all of them.
        options = {**options, "no_cache": True}
    supported = _OPTIONS.keys() | _SWITCHES.keys() | _SPECIAL_KEYS
    if engine.program == PODMAN:
        supported |= {"additional_contexts"}
    if unknown := options.keys() - supported:
        raise OperationError(
            f"{build.location}: '{min(unknown)}' requires Docker Compose: install the plugin "
            "(docker-compose-plugin or docker-compose-v2), or remove the key",
            ErrorKind.INVALID,
        )
    args = ["build", "--tag", image]
    for key, option in _OPTIONS.items():
        args += [word for value in _as_strings(options.get(key)) for word in (option, value)]
    args += [option for key, option in _SWITCHES.items() if is_true(options.get(key))]
    for value in _as_strings(options.get("extra_hosts"), separator=":"):
        args += ["--add-host", value.replace("=", ":", 1)]
    for value in _as_strings(options.get("additional_contexts")):
        args += ["--build-context", value]
    for use in _secret_refs(options.get("secrets")):
        source = str(use["source"])
        args += ["--secret", f"id={use.get('target') or source},src={secrets[source]}"]
    platforms = _as_strings(options.get("platforms")) or _as_strings(build.platform)
    if platforms:
        args += ["--platform", ",".join(platforms)]
    context = str(options["context"])
    if "dockerfile_inline" in options:
        file = directory / f"{build.key}.Dockerfile"
        file.write_bytes(str(options["dockerfile_inline"]).encode())
        args += ["--file", str(file)]
    elif "dockerfile" in options:
        name = str(options["dockerfile"])
        args += ["--file", name if is_remote(context) else str(Path(context, name))]
    return [*args, context]


def _as_strings(value: Any, separator: str = "=") -> list[str]:
    """Convert a scalar or a list to strings, and a mapping to "name=value" strings."""
    if value is None or value == "":
        return []
    if isinstance(value, Mapping):
        return [f"{name}{separator}{text}" for name, text in value.items()]
    return [str(item) for item in value] if isinstance(value, list) else [str(value)]


def _secret_refs(value: Any) -> list[Mapping[str, Any]]:
    """Return a build's secrets in Compose's long syntax."""
    return [{"source": use} if isinstance(use, str) else use for use in value or ()]


def is_true(value: object) -> bool:
    """Return whether the value of a Compose key means true."""
    return str(value).lower() in ("true", "yes", "y", "on", "1")

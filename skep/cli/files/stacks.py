"""Finds the stack files that a command means, and reads them with their warnings and errors."""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from skep import stackfile
from skep.cli.errors import Exit, Failure
from skep.cli.files.warning_cache import warn, warn_of_new
from skep.cli.terminal.output import note
from skep.client.adapters.project import GIT, Project
from skep.client.adapters.stackfiles import (
    NAMES,
    STDIN,
    beside,
    content,
    is_by_folder,
    load,
)
from skep.client.adapters.stackfiles import Sources as Sources
from skep.client.adapters.stackfiles import read as read_loaded
from skep.domain.spec.service import DOCKER, PROCESS
from skep.errors import Rejected
from skep.stackfile import NeedsContainerError, Reading, ReadStack, StackFileError, StackText

OVERRIDES = (
    *("compose.override.yml", "compose.override.yaml"),
    *("docker-compose.override.yml", "docker-compose.override.yaml"),
)


def stack_paths(given: Sequence[str], *, is_preview: bool = False) -> Sequence[str]:
    """The given files. Without any, those that Compose takes: the ones in COMPOSE_FILE, or
    `compose.yaml` and its override in this directory or a parent. For a preview, the project's own
    files cannot lead the search out of the project. Raises Failure."""
    if given:
        return given
    here = Path.cwd()
    try:
        if paths := _read_compose_file_variable(here, is_preview=is_preview):
            return paths
    except Rejected as error:
        raise _failure(error) from None
    for folder in (here, *here.parents):
        found = [
            next((folder / name for name in names if (folder / name).is_file()), None)
            for names in (NAMES, OVERRIDES)
        ]
        if found[0] is not None:
            paths = [os.path.relpath(path) for path in found if path is not None]
            note(f"reading {' and '.join(paths)}")
            return paths
        if is_preview and (folder / GIT).exists():
            break
    raise Failure(
        f"there is no {NAMES[0]} in this folder or one above; name the stack's file by -c FILE",
        Exit.USAGE,
    )


def _read_compose_file_variable(directory: Path, *, is_preview: bool) -> list[str]:
    """Return the paths in COMPOSE_FILE, from the environment or `.env`. Raises Rejected."""
    project, dotenv = Project(directory), directory / ".env"
    if is_preview:
        project.check(dotenv)
    # Its odd lines are reported when it is read for the files' variables.
    variables = {**beside(dotenv, {} if is_preview else os.environ, lambda _: None), **os.environ}
    value = variables.get("COMPOSE_FILE")
    paths = value.split(variables.get("COMPOSE_PATH_SEPARATOR") or os.pathsep) if value else []
    if is_preview and "COMPOSE_FILE" not in os.environ:
        for path in paths:
            project.check(path)
            # The first file's directory becomes the project directory.
            project.check(os.path.dirname(os.path.abspath(path)))
    return paths


def read_stack(sources: Sources, engine: str = PROCESS) -> ReadStack:
    """The stack in these files. `engine` runs services that name none; with `process`, the cluster
    has no containers. Raises Failure."""
    return stack_reader(sources)(engine, engine == DOCKER)


def stack_reader(sources: Sources) -> Callable[[str, bool], ReadStack]:
    """`read_stack` in two steps: the function that it returns needs the cluster's default engine,
    and whether any node runs containers. Both raise Failure."""
    odd: list[str] = []
    try:
        files, reading = load(sources, odd.append)
    except Rejected as error:
        raise _failure(error, odd) from None

    def read(engine: str, has_containers: bool) -> ReadStack:
        try:
            how = replace(reading, default_engine=engine, has_containers=has_containers)
            stack = read_loaded(files, replace(how, can_build=True), sources)
        except Rejected as error:
            raise _failure(error, odd) from None
        warn_of_new(reading.folder, stack.spec.name, odd)
        return stack

    return read


def shown_stack(sources: Sources, engine: str, *, is_strict: bool) -> ReadStack:
    """The stack in files that are only shown: errors of a deployment are warnings unless
    `is_strict`. Without `engine`, services that name none are processes, or containers if only
    those fit. Raises Failure."""
    try:
        files, reading = load(sources, warn)
    except Rejected as error:
        raise _failure(error) from None
    reading = replace(reading, for_deploy=is_strict, can_build=True)
    found: list[tuple[ReadStack, list[str]]] = []
    errors: list[StackFileError] = []
    for each in (engine,) if engine else (PROCESS, DOCKER):
        try:
            found.append(_read(files, replace(reading, default_engine=each)))
        except StackFileError as error:
            errors.append(error)
        else:
            if not found[-1][0].deploy_errors:
                break
    if not found:
        # Report the errors for the engine with the fewest.
        raise _failure(min(errors, key=_wrongness))
    # With the same number of errors, containers keep more of the files.
    stack, odd = min(reversed(found), key=lambda each: len(each[0].deploy_errors))
    for line in (
        *odd,
        *(f"{error} ('skep stack deploy' refuses this)" for error in stack.deploy_errors),
    ):
        warn(line)
    return stack


def _read(files: Sequence[StackText], reading: Reading) -> tuple[ReadStack, list[str]]:
    """The stack in the files, and warnings about it. Raises StackFileError."""
    odd: list[str] = []
    return stackfile.read(files, replace(reading, warn=odd.append)), odd


def _wrongness(error: StackFileError) -> tuple[int, bool]:
    """Orders errors of the same files for different engines, the fewest first."""
    return len(error.others), isinstance(error, NeedsContainerError)


def raw_stack(sources: Sources) -> dict[str, Any]:
    """The merged files without replaced variables. Raises Failure."""
    try:
        files, reading = load(sources, warn)
        values = stackfile.raw_values(files, replace(reading, environ={}))
    except Rejected as error:
        raise _failure(error) from None
    return values


def _failure(error: Rejected, odd: Sequence[str] = ()) -> Failure:
    # Warnings come first: a variable that isn't set may be the reason for an error.
    for line in odd:
        warn(line)
    others = error.others if isinstance(error, StackFileError) else ()
    return Failure(str(error), Exit.USAGE, others=others)


def check_name(stack: ReadStack, paths: Sequence[str]) -> None:
    """Raise Failure if the stack has no name, and the first file's name isn't a valid one."""
    if stack.is_named or is_by_folder(paths[0]) or stack.spec.name == Path(paths[0]).stem:
        return
    first = "stdin" if paths[0] == STDIN else paths[0]
    files = " ".join(f"-c {shlex.quote(path)}" for path in paths)
    raise Failure(
        f"{first}: the stack has no name; write 'name:' in the file, or give one: "
        f"skep stack deploy {files} {stack.spec.name}",
        Exit.USAGE,
    )


def variables_of(paths: Sequence[str]) -> Mapping[str, str]:
    """The variables of files for Docker's `--env-file`; later ones take precedence. Raises
    Failure."""
    found: dict[str, str] = {}
    for path in paths:
        try:
            text = stackfile.decode(content(path), file=path)
        except Rejected as error:
            raise _failure(error) from None
        found |= stackfile.read_raw(text, os.environ)
    return found

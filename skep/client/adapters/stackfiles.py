"""Reads stack files, and variables for them, from disk or stdin."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from skep import stackfile
from skep.client.adapters.project import Project
from skep.domain.messages.control import STACK_FILE_LIMIT_BYTES
from skep.domain.spec.storage import CONFIG_LIMIT_BYTES
from skep.errors import Rejected
from skep.stackfile import Reading, ReadStack, StackFileError, StackText

STDIN = "-"
# In the order in which Compose prefers them.
NAMES = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")
# These variables are the caller's options for Skep, so a preview gets them without --env.
_SETTINGS = (stackfile.NAME_VARIABLE, stackfile.PROFILES_VARIABLE)


class Sources(NamedTuple):
    """The sources of a stack: files ("-" is stdin), of which later ones are merged over earlier
    ones. Without `name` it is the files' own, or that of the first file or its folder. Without
    `env_files`, variables come from `.env`. `profiles` are wanted besides those of
    COMPOSE_PROFILES. `environ` takes precedence over the environment. With `preview`, it is that
    preview of the stack: its files can read only the first file's directory, and get `environ`
    instead of the environment."""

    paths: Sequence[str]
    name: str = ""
    env_files: Sequence[str] = ()
    profiles: Sequence[str] = ()
    environ: Mapping[str, str] = {}
    preview: str = ""


def load(sources: Sources, warn: Callable[[str], None]) -> tuple[list[StackText], Reading]:
    """The texts of the files, and how to read them. Raises Rejected."""
    paths = sources.paths
    if sources.preview and (problem := stackfile.name_problem(sources.preview)):
        raise Rejected(problem)
    if paths.count(STDIN) > 1:
        raise Rejected("'-', which is stdin, can be read only once; name a file")
    first = paths[0]
    folder = os.getcwd() if first == STDIN else os.path.dirname(os.path.abspath(first))
    project = Project(folder) if sources.preview else None
    if project is not None:
        _check_links(project, folder, sources)
    files = []
    for path in paths:
        shown = "stdin" if path == STDIN else path
        files.append(StackText(shown, stackfile.decode(content(path), file=shown)))
    inherited = {
        name: value for name, value in os.environ.items() if project is None or name in _SETTINGS
    }
    variables = _variables(Path(folder), sources.env_files, {**inherited, **sources.environ}, warn)
    if project is not None:
        _warn_of_withheld(files, variables, warn)
    profiles = (variables.get(stackfile.PROFILES_VARIABLE, ""), *sources.profiles)
    reading = Reading(
        environ={**variables, stackfile.PROFILES_VARIABLE: ",".join(filter(None, profiles))},
        name=sources.name or variables.get(stackfile.NAME_VARIABLE, ""),
        fallback_name=_name_after(first),
        folder=folder,
        warn=warn,
        open=_named_file if project is None else project.read,
        mode=(lambda path: os.stat(path).st_mode) if project is None else project.read_mode,
    )
    return files, reading


def _check_links(project: Project, directory: str, sources: Sources) -> None:
    """The caller chose these paths, but a pull request can replace any of them with a link."""
    implicit = () if sources.env_files else (os.path.join(directory, ".env"),)
    for path in (*sources.paths, *sources.env_files, *implicit):
        if path != STDIN:
            project.check_links(path)
            Project(os.getcwd()).check_links(path)


def _warn_of_withheld(
    files: Sequence[StackText], variables: Mapping[str, str], warn: Callable[[str], None]
) -> None:
    used = {name for file in files for name in re.findall(r"(?<!\$)\$\{?(\w+)", file.text)}
    for name in sorted((used & os.environ.keys()) - variables.keys() - {"SKEP_PREVIEW"}):
        warn(f"a preview does not get {name} from the environment; to pass it: --env {name}")


def read(files: Sequence[StackText], reading: Reading, sources: Sources) -> ReadStack:
    """The stack in loaded files. Raises Rejected."""
    if sources.preview:
        stack = stackfile.read_preview(files, reading, sources.preview)
        builds = map(Project(reading.folder).confine_build, stack.builds)
        return stack._replace(builds=tuple(builds))
    return stackfile.read(files, reading)


def _name_after(path: str) -> str:
    """The name of a stack whose file has none: the file's name, with valid characters only. A
    `compose.yaml` has its folder's name, as Compose writes it."""
    if is_by_folder(path):
        return re.sub("[^a-z0-9_-]+", "", Path(os.path.abspath(path)).parent.name.lower()).lstrip(
            "-_"
        )
    stem = "" if path == STDIN else Path(path).stem
    return re.sub("[^A-Za-z0-9_-]+", "-", stem).strip("-_") or "stack"


def is_by_folder(path: str) -> bool:
    """Whether the stack of a file without a name has that of the file's folder."""
    return Path(path).name in NAMES


def content(path: str) -> bytes:
    """A stack file or a file of variables. Raises Rejected."""
    # With one byte more than allowed, the parser reports the size.
    if path == STDIN:
        return sys.stdin.buffer.read(STACK_FILE_LIMIT_BYTES + 1)
    try:
        with open(path, "rb") as file:
            return file.read(STACK_FILE_LIMIT_BYTES + 1)
    except (OSError, ValueError) as error:
        why = getattr(error, "strerror", None) or error
        raise Rejected(f"{path}: {why}") from None


def _named_file(path: str) -> bytes:
    """A file that a stack file names, or the beginning of a file that is too large. Raises
    OSError."""
    with open(path, "rb") as file:
        return file.read(CONFIG_LIMIT_BYTES + 1)


def _variables(
    folder: Path,
    env_files: Sequence[str],
    environ: Mapping[str, str],
    warn: Callable[[str], None],
) -> Mapping[str, str]:
    """The environment, which takes precedence over these files, of which later ones do, or over
    `.env` beside the stack file."""
    if not env_files:
        return {**beside(folder / ".env", environ, warn), **environ}
    found: dict[str, str] = {}
    for path in env_files:
        text = stackfile.decode(content(path), file=path)
        known = {**found, **environ}
        found |= stackfile.read_dotenv(text, file=path, environ=known, warn=warn)
    return {**found, **environ}


def beside(path: Path, environ: Mapping[str, str], warn: Callable[[str], None]) -> dict[str, str]:
    """The variables of `.env`, if it exists. Lines that can't be read are skipped, since the file
    may be for another program."""
    if not path.is_file():
        return {}
    shown = os.path.relpath(path)
    try:
        text = stackfile.decode(content(shown), file=shown)
    except StackFileError as error:
        warn(f"{error}; the file is left out")
        return {}
    return dict(
        stackfile.read_dotenv(text, file=shown, environ=environ, warn=warn, skips_odd_lines=True)
    )

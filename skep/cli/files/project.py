"""Determines the project of a command, as Compose does: its files, name, profiles and services.

Every project command starts with `find_project` or `load_project`. `skep.cli.cluster.project` then
finds the deployed services that the command's arguments refer to.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from skep import portability, stackfile
from skep.cli.errors import Exit, Failure
from skep.cli.files.compose_settings import ComposeSettings, read_settings, select_env_files
from skep.cli.options import ProjectOptions
from skep.cli.terminal.output import note, warn
from skep.client.adapters.project import GIT
from skep.client.adapters.project import Project as Confinement
from skep.client.adapters.stackfiles import STDIN, Sources, load, load_variables, read_file
from skep.domain.base import Record
from skep.domain.compose_files import NAMES, OVERRIDES
from skep.errors import Rejected
from skep.explain.text import printable
from skep.stackfile.stack import list_named_volumes, list_profiles, name_of
from skep.stackfile.variables import ALL_PROFILES

NO_FILES = f"no {NAMES[0]} found in this directory or any parent"
# Low enough for two swapped letters in a name of three, such as "wbe".
_SIMILARITY_CUTOFF = 0.6
_NAME_LIMIT = 80
_NEW_OVERRIDE, _LAST_FILE = "compose.override.yaml", "compose.routing.yaml"


class Project(Record, frozen=True):
    """The project that a command applies to."""

    name: str
    """The name of its stack."""
    settings: ComposeSettings
    sources: Sources | None = None
    """Its files, or None if it was selected only by name."""
    services: Mapping[str, tuple[str, ...]] = {}
    """The profiles of each service in the files."""
    profiles: Collection[str] = ()
    """The active profiles."""

    def is_enabled(self, service: str) -> bool:
        """Return whether a command without arguments applies to a service, such as "web"."""
        if self.sources is None:
            return True
        if service not in self.services:
            return False
        profiles = self.services[service]
        return not profiles or any(name in self.profiles for name in (ALL_PROFILES, *profiles))


def find_project(options: ProjectOptions, *, prefers_files: bool = False) -> Project | None:
    """Return the project of a command that acts on deployed services, or None outside a project.

    As in Compose, `-p` alone selects a project without reading any files, so that it means the same
    in every directory. With `prefers_files`, it only names the project, as it does for a deploy.
    Raises Failure.
    """
    selects_files = bool(
        options.files or options.profiles or options.env_files or options.project_directory
    )
    if options.name and not (selects_files or prefers_files):
        return Project(options.name, read_settings(os.environ))
    try:
        sources, variables = _find_sources(options, "", {})
    except Rejected as error:
        raise Failure(str(error), Exit.USAGE) from None
    if sources.paths:
        try:
            return _read_project(sources)
        except Failure as failure:
            remedy = "service/PROJECT_SERVICE" if prefers_files else "only -p NAME"
            failure.evidence += (f"to select a project without reading its files, use {remedy}",)
            raise
    if options.profiles or options.project_directory:
        flag = "--profile" if options.profiles else "--project-directory"
        raise Failure(f"{flag} requires the project's files, but {_no_files(options)}", Exit.USAGE)
    name = options.name or variables.get(stackfile.NAME_VARIABLE)
    return Project(name, read_settings(variables)) if name else None


def load_project(
    options: ProjectOptions, *, preview: str = "", environ: Mapping[str, str] | None = None
) -> tuple[Project, Sources]:
    """Return the project of a command that needs its files, and the sources to read them from.

    `options.services` must be in the files. As in Compose, naming a service enables its profiles.
    Raises Failure.
    """
    project = _read_project(find_sources(options, preview=preview, environ=environ))
    assert project.sources is not None
    for message in project.settings.ignored:
        warn(message)
    for service in options.services:
        if service not in project.services:
            raise reject_service(service, project.name, project.services)
    named = (profile for service in options.services for profile in project.services[service])
    return project, project.sources._replace(profiles=(*project.sources.profiles, *named))


def find_sources(
    options: ProjectOptions, *, preview: str = "", environ: Mapping[str, str] | None = None
) -> Sources:
    """Return the files and variables that the options select, without parsing. Raises Failure."""
    try:
        sources, _ = _find_sources(options, preview, environ or {})
    except Rejected as error:
        raise Failure(str(error), Exit.USAGE) from None
    if not sources.paths:
        raise Failure(_no_files(options), Exit.USAGE)
    if not options.files and (len(sources.paths) > 1 or os.path.dirname(sources.paths[0])):
        note(f"reading {' and '.join(sources.paths)}")
    for used in sources.paths[1:] if sources.is_discovered else ():
        for path in (os.path.join(os.path.dirname(used), name) for name in OVERRIDES):
            if os.path.isfile(path) and not os.path.samefile(path, used):
                warn(f"{path} is ignored, because {used} takes precedence; merge the two files")
    return sources


def read_named_volumes(sources: Sources, services: Collection[str]) -> set[tuple[str, str]]:
    """Return `list_named_volumes` for some services of a project. Raises Failure."""
    try:
        return list_named_volumes(*load(sources, lambda _: None, decrypt=False), services)
    except Rejected as error:
        raise Failure(str(error), Exit.USAGE) from None


def describe_override_usage(sources: Sources, options: ProjectOptions) -> str:
    """Return how to add the settings of an override file to a project, without losing any."""
    base, *overrides = sources.paths
    if sources.is_discovered and not overrides:
        return f"save this as {os.path.join(os.path.dirname(base), _NEW_OVERRIDE)}"
    flag = "-c" if options.is_docker_command else "-f"
    flags = shlex.join(word for path in (*sources.paths, _LAST_FILE) for word in (flag, path))
    usage = f"save this as {_LAST_FILE} and deploy with {flags}"
    if sources.is_discovered:
        return f"merge this into {overrides[0]}, or {usage}"
    return usage if options.files else f"{usage}, or append that file to COMPOSE_FILE"


def reject_service(word: str, project: str, services: Collection[str]) -> Failure:
    """Return the error for an argument that is not one of a project's services."""
    import difflib

    short = word.removeprefix(f"{project}_")
    if close := difflib.get_close_matches(short, services, 1, _SIMILARITY_CUTOFF):
        hint = f"did you mean {close[0]}?"
    elif word == project:
        hint = "omit the argument to select the whole project"
    else:
        hint = f"its services are {', '.join(sorted(services)) or 'not defined'}"
        hint += "; to select another project, use -p NAME"
    word = printable(word[:_NAME_LIMIT])
    return Failure(f"no such service in project {project}: {word}; {hint}", Exit.USAGE)


def _no_files(options: ProjectOptions) -> str:
    place = options.project_directory
    problem = f"no {NAMES[0]} found in {place} or any parent" if place else NO_FILES
    flag = "-c" if options.is_docker_command else "--file"
    return f"{problem}; specify a Compose file with {flag} FILE"


def _read_project(sources: Sources) -> Project:
    try:
        # Warnings are reported by the commands that read the files in full.
        files, reading = load(sources, lambda _: None, decrypt=False)
        name, services = name_of(files, reading), list_profiles(files, reading)
    except Rejected as error:
        others = error.additional_errors if isinstance(error, stackfile.StackFileError) else ()
        raise Failure(str(error), Exit.USAGE, others=others) from None
    if not name:
        raise Failure(
            f"cannot derive a project name from the directory {reading.directory}; add 'name:' to "
            "the file, or use -p NAME",
            Exit.USAGE,
        )
    profiles = {word.strip() for word in reading.environ[stackfile.PROFILES_VARIABLE].split(",")}
    return Project(name, read_settings(reading.environ), sources, services, profiles)


def _find_sources(
    options: ProjectOptions, preview: str, environ: Mapping[str, str]
) -> tuple[Sources, Mapping[str, str]]:
    """Return the sources, which may have no paths, and the variables that selected them.

    Raises Rejected.
    """
    if options.project_directory and not os.path.isdir(options.project_directory):
        raise Rejected(f"--project-directory: {options.project_directory} is not a directory")
    start = Path(os.path.abspath(options.project_directory or "."))
    env_files, reads_default = select_env_files(options.env_files, os.environ)
    local = [start / ".env"] if reads_default and not options.files else []
    paths = options.files
    variables: Mapping[str, str] = os.environ
    if not paths:
        for path in local if preview else ():
            Confinement(start).check(path)
        for env_file in env_files if preview else ():
            Confinement(start).check_links(env_file)
        # Malformed lines are reported later, when the files are read for interpolation.
        inherited = {} if preview else os.environ
        loaded = load_variables(
            local, env_files, inherited, lambda _: None, stackfile.Decryptor(None)
        )
        variables = {**loaded, **os.environ}
        paths = _list_compose_files(variables, start, preview)
    if is_discovered := not paths:
        paths = _search(start, preview)
    directory = ""
    if paths and (options.project_directory or not (options.is_docker_command and options.files)):
        first = "." if paths[0] == STDIN else os.path.dirname(os.path.abspath(paths[0]))
        directory = os.path.abspath(options.project_directory or first)
    if options.profiles:
        # As in Compose, the flag replaces the variable.
        environ = {**environ, stackfile.PROFILES_VARIABLE: ""}
    sources = Sources(paths, options.name, env_files, options.profiles, environ, preview)
    return sources._replace(
        directory=directory,
        is_discovered=is_discovered,
        reads_default_env_file=reads_default,
        local_env_file=str(local[0]) if local and not preview else "",
        stdin=read_file(STDIN) if STDIN in paths else None,
    ), variables


def _list_compose_files(variables: Mapping[str, str], start: Path, preview: str) -> Sequence[str]:
    """Return the paths in COMPOSE_FILE. A preview's `.env` cannot select files outside `start`."""
    value = variables.get("COMPOSE_FILE")
    paths = value.split(variables.get("COMPOSE_PATH_SEPARATOR") or os.pathsep) if value else []
    if "COMPOSE_FILE" not in os.environ and start != Path.cwd():
        paths = [portability.shorten_path(start / path) for path in paths]
    if preview and "COMPOSE_FILE" not in os.environ:
        for path in paths:
            Confinement(start).check(path)
            # The first file's directory becomes the project directory.
            Confinement(start).check(os.path.dirname(os.path.abspath(path)))
    return paths


def _search(start: Path, preview: str) -> Sequence[str]:
    """Return the nearest Compose file and its override file. A preview stays in its checkout."""
    for directory in (start, *start.parents):
        candidates = [
            next((directory / name for name in names if (directory / name).is_file()), None)
            for names in (NAMES, OVERRIDES)
        ]
        if candidates[0] is not None:
            return [portability.shorten_path(path) for path in candidates if path is not None]
        if preview and (directory / GIT).exists():
            break
    return ()

"""Reads stack files and their variables from disk or stdin."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from skep import portability, stackfile
from skep.client.adapters.commands import run_command
from skep.client.adapters.git import find_project_checkout
from skep.client.adapters.project import Project
from skep.client.adapters.scanning import check_line_endings, is_executable, scan
from skep.client.adapters.sops import KEY_VARIABLES, preview_decryptor, user_decryptor
from skep.domain.base import replace
from skep.domain.compose_files import NAMES
from skep.domain.messages.control import STACK_FILE_LIMIT_BYTES
from skep.domain.spec.storage import CONFIG_LIMIT_BYTES
from skep.errors import Rejected
from skep.stackfile import Decryptor, EnvFile, ParsedStack, ReadOptions, StackText
from skep.stackfile.commands import skip_command
from skep.stackfile.warnings import Impact, StackWarning, Warn

STDIN = "-"
# These variables configure Skep itself, so previews inherit them without --env.
_SETTINGS = (stackfile.NAME_VARIABLE, stackfile.PROFILES_VARIABLE)


class Sources(NamedTuple):
    """The files and variables that define a stack."""

    paths: Sequence[str]
    """Stack files, where "-" is stdin. Later files override earlier files."""
    name: str = ""
    """Stack name. Defaults to the name set in the files, or else to the name of the first file or
    its directory.
    """
    env_files: Sequence[str] = ()
    """Files to read variables from. Defaults to `.env`."""
    profiles: Sequence[str] = ()
    """Profiles to enable in addition to COMPOSE_PROFILES."""
    environ: Mapping[str, str] = {}
    """Variables that take precedence over the process environment."""
    preview: str = ""
    """Preview name, if any. A preview's files can read only the first file's directory, and see
    `environ` instead of the process environment.
    """
    directory: str = ""
    """Project directory, which then provides the default name instead of the first file."""
    reads_default_env_file: bool = True
    """Whether `.env` in the project directory is read if there are no `env_files`."""
    local_env_file: str = ""
    """Another `.env`, which takes precedence: that of the directory where the command runs."""
    stdin: bytes | None = None
    """The content of the file "-", if it has been read already."""
    is_discovered: bool = False
    """Whether the files were found by their default names, so that an override file is too."""
    override: str = ""
    """The text of a last stack file, for the settings on a command line."""
    run_commands: bool = True
    """Whether `x-command` and `sops` may run. If not, their secrets get placeholders."""


def load(
    sources: Sources, warn: Warn, *, decrypt: bool = True
) -> tuple[list[StackText], ReadOptions]:
    """Load the stack files and return their contents with the options for parsing them.

    Without `decrypt`, sops files need no key, and the result must not be deployed.

    Raises:
        Rejected: A file cannot be read, or the preview name is invalid.
    """
    paths = sources.paths
    if sources.preview and (problem := stackfile.name_problem(sources.preview)):
        raise Rejected(problem)
    if paths.count(STDIN) > 1:
        raise Rejected("cannot read stdin ('-') more than once; specify a file instead")
    first = paths[0]
    directory = find_directory(sources)
    project = Project(directory) if sources.preview else None
    if project is not None:
        _check_links(project, directory, sources)
    files = []
    for path in paths:
        display_name = "stdin" if path == STDIN else path
        data = sources.stdin if path == STDIN and sources.stdin is not None else read_file(path)
        files.append(StackText(display_name, stackfile.decode(data, file=display_name)))
    if sources.override:
        files.append(StackText("command line", sources.override))
    inherited = {
        name: value for name, value in os.environ.items() if project is None or name in _SETTINGS
    }
    defaults = [Path(path) for path in list_default_env_files(sources)]
    decryptor = _choose_decryptor(sources) if decrypt else Decryptor(None)
    inherited |= {key: value for key, value in sources.environ.items() if key not in KEY_VARIABLES}
    variables = load_variables(defaults, sources.env_files, inherited, warn, decryptor)
    if project is not None:
        _warn_about_withheld_variables(files, variables, warn)
    profiles = (variables.get(stackfile.PROFILES_VARIABLE, ""), *sources.profiles)

    def read_referenced(posix_path: str) -> bytes:
        path = portability.to_native_path(posix_path)
        data = _read_referenced_file(path) if project is None else project.read(path)
        check_line_endings(path, data, warn, is_executable=False)
        return data

    checkout = find_project_checkout(directory) if project is None else ""
    reading = ReadOptions(
        environ={**variables, stackfile.PROFILES_VARIABLE: ",".join(filter(None, profiles))},
        name=sources.name or variables.get(stackfile.NAME_VARIABLE, ""),
        fallback_name=_name_after(directory) if sources.directory else _default_stack_name(first),
        directory=portability.to_posix_path(directory),
        checkout=portability.to_posix_path(checkout),
        warn=warn,
        open=read_referenced,
        is_executable=lambda path: is_executable(portability.to_native_path(path)),
        decrypt=decryptor,
        scan=lambda request: scan(request, project, warn),
    )
    return files, reading


def find_directory(sources: Sources) -> str:
    """Return the absolute path of the project directory."""
    first = sources.paths[0]
    directory = os.getcwd() if first == STDIN else os.path.dirname(os.path.abspath(first))
    return sources.directory or directory


def list_default_env_files(sources: Sources) -> list[str]:
    """Return the `.env` files that apply without `env_files`, in order of precedence."""
    paths = [sources.local_env_file]
    if sources.reads_default_env_file:
        paths.append(os.path.join(find_directory(sources), ".env"))
    return list(
        dict.fromkeys(portability.shorten_path(path) for path in paths if os.path.isfile(path))
    )


def _choose_decryptor(sources: Sources) -> Decryptor:
    if sources.preview:
        return preview_decryptor(sources.environ)
    # An encrypted file names the key services and plugins that sops contacts and runs.
    return user_decryptor(sources.environ) if sources.run_commands else Decryptor(None)


def _check_links(project: Project, directory: str, sources: Sources) -> None:
    """Check user-specified paths for symlinks, which an untrusted pull request could introduce."""
    implicit = () if sources.env_files else (os.path.join(directory, ".env"),)
    for path in (*sources.paths, *sources.env_files, *implicit):
        if path != STDIN:
            project.check_links(path)
            Project(os.getcwd()).check_links(path)


def _warn_about_withheld_variables(
    files: Sequence[StackText], variables: Mapping[str, str], warn: Warn
) -> None:
    used = {name for file in files for name in re.findall(r"(?<!\$)\$\{?(\w+)", file.text)}
    for name in sorted(
        (used & os.environ.keys()) - variables.keys() - {"SKEP_PREVIEW", *KEY_VARIABLES}
    ):
        text = f"previews do not inherit {name} from the environment; pass it with --env {name}"
        warn(StackWarning(text, impact=Impact.BROKEN))


def read(files: Sequence[StackText], reading: ReadOptions, sources: Sources) -> ParsedStack:
    """Parse loaded stack files for a deploy or a plan. Raises Rejected if they are invalid.

    A preview, which anyone may have written, never runs the commands of secrets.
    """
    if sources.preview:
        stack = stackfile.read_preview(files, reading, sources.preview)
        builds = map(Project(find_directory(sources)).confine_build, stack.builds)
        return stack._replace(builds=tuple(builds))
    run = run_command if sources.run_commands else skip_command
    return stackfile.read(files, replace(reading, run_command=run))


def _default_stack_name(path: str) -> str:
    """Return the default stack name for a file that does not set one.

    This is the file name with invalid characters replaced. For `compose.yaml` and its variants, it
    is the directory name, normalized as in Compose.
    """
    if is_named_after_directory(path):
        return _name_after(os.path.dirname(os.path.abspath(path)))
    stem = "" if path == STDIN else Path(path).stem
    return re.sub("[^A-Za-z0-9_-]+", "-", stem).strip("-_") or "stack"


def _name_after(directory: str) -> str:
    return re.sub("[^a-z0-9_-]+", "", os.path.basename(directory).lower()).lstrip("-_")


def is_named_after_directory(path: str) -> bool:
    """Return whether the file's default stack name is derived from its directory."""
    return Path(path).name in NAMES


def read_file(path: str) -> bytes:
    """Read a stack file or an env file. Raises Rejected if it cannot be read."""
    # Read one byte past the limit so that the parser can report an oversized file.
    if path == STDIN:
        return sys.stdin.buffer.read(STACK_FILE_LIMIT_BYTES + 1)
    try:
        with open(path, "rb") as file:
            return file.read(STACK_FILE_LIMIT_BYTES + 1)
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        raise Rejected(f"{path}: {reason}") from None


def _read_referenced_file(path: str) -> bytes:
    """Read a file that a stack file references, up to one byte past the size limit."""
    with open(path, "rb") as file:
        return file.read(CONFIG_LIMIT_BYTES + 1)


def load_variables(
    defaults: Sequence[Path],
    env_files: Sequence[str],
    environ: Mapping[str, str],
    warn: Warn,
    decryptor: Decryptor,
) -> Mapping[str, str]:
    """Return the variables for interpolation.

    `environ` overrides `env_files`, and later files override earlier files. Without `env_files`,
    the `.env` files in `defaults` are used, of which the first takes precedence. Their invalid
    lines are skipped, because they may be intended for another tool.
    """
    if not env_files:
        for path in (
            portability.shorten_path(default) for default in defaults if default.is_file()
        ):
            file = EnvFile(path, read_file(path), is_lenient=True)
            environ = {**stackfile.read_variables(file, environ, warn, decryptor), **environ}
        return environ
    variables: dict[str, str] = {}
    for path in env_files:
        file = EnvFile(path, read_file(path))
        variables |= stackfile.read_variables(file, {**variables, **environ}, warn, decryptor)
    return {**variables, **environ}

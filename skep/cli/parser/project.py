"""The flags that select a project. As in Compose, they may also precede the command."""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from skep.cli.parser.options import Parser, nonempty, target

# As in `docker --context prod compose ps`.
_CLUSTER_FLAGS = ("--context", "--cluster", "--managers-address")
# The long spelling of each flag that may precede the command.
_LEADING = {
    **{name: name for name in ("--project-name", "--file", "--profile", "--env-file")},
    **{"-p": "--project-name", "-f": "--file", "--project-directory": "--project-directory"},
    **{name: name for name in _CLUSTER_FLAGS},
}
_UNSUPPORTED = {
    "--ansi --no-ansi": "set COMPOSE_ANSI=never or NO_COLOR=1 to disable colors",
    "--progress": "use --quiet after the command, or set COMPOSE_PROGRESS",
    "--parallel": "set deploy.update_config.parallelism to limit the pace of an update",
    "--compatibility": "it is not needed, because both styles of container names resolve",
    "--all-resources": "networks and volumes are created when a service uses them",
    "--dry-run": "'skep plan' previews a deploy",
}


def project_flags(command: Parser, *, file_flags: str = "-f --file") -> Parser:
    """Add the flags of `ProjectOptions`, and the flags that select the cluster."""
    text = "project name (default: the file's 'name', or the name of its directory)"
    command.value(
        "-p --project-name", "PROJECT", text, dest="name", default=argparse.SUPPRESS, type=nonempty
    )
    text = (
        "Compose file, or '-' for stdin; multiple files are merged in order (default: compose.yaml "
        "and its override file, in the current directory or a parent)"
    )
    command.values(file_flags, "FILE", text, dest="files")
    file_context_flags(command)
    for names, reason in _UNSUPPORTED.items():
        command.reject(names, reason)
    command.reject("--preview", "a preview is a separate project; select it with -p STACK-PREVIEW")
    return target(command)


def file_context_flags(command: Parser) -> None:
    """Add the flags that determine how Compose files are read."""
    command.values("--profile", "NAME", "enable the services in this profile", dest="profiles")
    text = "read variables from a file (default: .env in the project directory)"
    command.values("--env-file", "FILE", text, dest="env_files")
    text = "project directory (default: the directory of the first file)"
    command.value("--project-directory", "DIR", text, default=argparse.SUPPRESS, type=nonempty)


def split_leading_flags(root: Parser, words: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the project flags that precede the command, as --name=value, and the other words."""
    flags, rest = [], list(words)
    while rest and rest[0].startswith("-"):
        name, separator, value = rest[0].partition("=")
        if name not in _LEADING and rest[0][:2] in _LEADING:
            name, separator, value = rest[0][:2], "=", rest[0][2:]
        for names, reason in _UNSUPPORTED.items():
            if name in names.split():
                root.error(f"{name} is not supported: {reason}")
        if name not in _LEADING:
            break
        del rest[0]
        if not (separator or rest):
            root.error(f"argument {name}: expected one argument")
        flags.append(f"{_LEADING[name]}={value if separator else rest.pop(0)}")
    return flags, rest


def move_leading_flags(root: Parser, flags: Sequence[str], words: Sequence[str]) -> list[str]:
    """Return a command line with the result of `split_leading_flags` after the command's name."""
    parser, length = root, 0
    while length < len(words) and words[length] in parser.commands():
        parser = parser.commands()[words[length]]
        length += 1
    if parser.commands():
        # The command is missing or unknown, which the parser reports.
        return list(words)
    names = parser.complete()._option_string_actions
    for name in (flag.partition("=")[0] for flag in flags):
        if name not in names or not (name in _CLUSTER_FLAGS or "--project-directory" in names):
            parser.error(f"{name} does not apply to '{parser.prog}'")
    return [*words[:length], *flags, *words[length:]]

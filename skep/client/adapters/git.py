"""Reads the Git commit of a project directory, and the files that Git tracks in it.

A checkout may be untrusted, and its configuration can make `git status` run commands. Every such
setting is overridden: the file system monitor, hooks, content filters and lazy fetches. Submodules
have a separate configuration, so only their commits are compared.
"""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

from skep.domain.base import Record
from skep.domain.shipping import covers
from skep.patterns import Pattern

# A deploy does not wait longer than this for each Git command.
TIMEOUT_S = 10.0
_SETTINGS = ("core.fsmonitor=", f"core.hooksPath={os.devnull}")
_COMMIT = Pattern(rb"^# branch\.oid ([0-9a-f]{40,64})$", re.MULTILINE)


class GitError(Exception):
    """Git has failed in a checkout."""


class Checkout(Record, frozen=True):
    """The state of a project directory in Git."""

    commit: str = ""
    """The ID of the checked-out commit, or "" if it is unknown."""
    is_dirty: bool = False
    """Whether the directory has uncommitted changes or untracked files that are not ignored."""
    subject: str = ""
    """The first line of the commit's message."""


NO_CHECKOUT = Checkout()


def find_checkout(directory: str) -> str:
    """Return the root of the Git checkout that contains an absolute path, or "" if there is none.

    In a worktree or a submodule, `.git` is a file.
    """
    for parent in (Path(directory), *Path(directory).parents):
        if os.path.isfile(parent / ".git") or os.path.isfile(parent / ".git/HEAD"):
            return str(parent)
    return ""


def find_project_checkout(directory: str) -> str:
    """Return the root of the checkout that a project directory belongs to, or "".

    A checkout that contains the home directory, as for dotfiles, counts only if it tracks the
    project. Otherwise, `../.ssh` would be shipped.
    """
    root, home = find_checkout(directory), Path(os.path.realpath(os.path.expanduser("~")))
    if root and home.is_relative_to(os.path.realpath(root)):
        return root if _run_git(Path(directory), (), "ls-files", "-z") else ""
    return root


def read_checkout(stack_file: str) -> Checkout:
    """Return the state of a stack file's directory. It is empty if Git cannot report it."""
    directory = Path(os.path.abspath(stack_file)).parent
    if not find_checkout(str(directory)):
        return NO_CHECKOUT
    keys = _run_git(directory, (), "config", "--null", "--name-only", "--list")
    if keys is None:
        return NO_CHECKOUT
    names = (os.fsdecode(key) for key in keys.split(b"\0") if key.startswith(b"filter."))
    filters = sorted({name.rpartition(".")[0] for name in names})
    if any("=" in name for name in filters):
        return NO_CHECKOUT  # Such a filter cannot be overridden on the command line.
    overrides = tuple(
        f"{name}.{key}=" for name in filters for key in ("clean", "smudge", "process", "required")
    )
    options = ("--porcelain=v2", "--branch", "--untracked-files=normal", "--no-renames")
    status = _run_git(directory, overrides, "status", *options, "--ignore-submodules=dirty", ".")
    if status is None or (match := _COMMIT.search(status)) is None:
        return NO_CHECKOUT
    is_dirty = any(not line.startswith(b"#") for line in status.splitlines())
    # Unlike `git log`, this never runs a program to verify a signature.
    commit = _run_git(directory, (), "cat-file", "commit", match[1].decode()) or b""
    subject = commit.partition(b"\n\n")[2].lstrip().partition(b"\n")[0]
    return Checkout(match[1].decode(), is_dirty, subject.decode(errors="replace"))


def count_missing_commits(stack_file: str, commit: str) -> int | None:
    """Return how many commits of `commit`'s history a stack file's checkout does not include.

    The result is 0 if the checked-out commit descends from `commit`, and None if the clone does not
    have `commit`.
    """
    directory = Path(os.path.abspath(stack_file)).parent
    if not re.fullmatch("[0-9a-f]+", commit):
        return None
    count = _run_git(directory, (), "rev-list", "--count", f"HEAD..{commit}", "--")
    return None if count is None else int(count)


def list_tracked(source: Path, project_directory: str) -> list[bytes] | None:
    """Return the files that Git tracks at or below a path, relative to it.

    Args:
        source: An absolute path without links, which need not exist.
        project_directory: A checkout that tracks nothing here does not count, because the project
            merely happens to be in it.

    Returns:
        The files, or None if the path is not in a checkout.

    Raises:
        GitError: Git is not installed, or cannot read the checkout.
    """
    directory = _find_accessible(source)
    if not find_checkout(str(directory)):
        return None
    prefix = os.fsencode(source.relative_to(directory).as_posix())
    options = ("ls-files", "-z", "--recurse-submodules", "--")
    listing = _run_git(directory, (), "--literal-pathspecs", *options, os.fsdecode(prefix))
    if listing is None:
        raise GitError
    if not (listing or _run_git(Path(project_directory), (), "ls-files", "-z")):
        return None
    start = 0 if directory == source else len(prefix) + 1
    return [name[start:] for name in listing.split(b"\0") if name]


def read_modes(source: Path) -> dict[bytes, int]:
    """Return the modes in Git's index of the files at or below a path, by their relative path.

    The result is empty outside a checkout, or if Git fails.
    """
    directory = _find_accessible(source)
    if not find_checkout(str(directory)):
        return {}
    prefix = source.relative_to(directory).as_posix()
    options = ("ls-files", "-z", "--stage", "--recurse-submodules", "--", prefix)
    listing = _run_git(directory, (), "--literal-pathspecs", *options) or b""
    start = 0 if directory == source else len(os.fsencode(prefix)) + 1
    lines = (line.partition(b"\t") for line in listing.split(b"\0")[:-1])
    return {name[start:]: int(details.split()[0], 8) for details, _, name in lines}


def list_absent(source: Path) -> list[bytes]:
    """Return what is not checked out at or below a path in a checkout, relative to the path.

    These are submodules that have not been initialized, and the files that a sparse checkout omits.
    Raises GitError if Git fails.
    """
    directory = _find_accessible(source)
    prefix = b"/".join(map(os.fsencode, source.relative_to(directory).parts))
    absent = set()
    if (listing := _run_git(directory, (), "ls-files", "-z", "-t", "-s")) is None:
        raise GitError
    for line in listing.split(b"\0")[:-1]:
        details, _, name = line.partition(b"\t")
        is_submodule, name = details[2:].startswith(b"160000"), b"" if name == b"./" else name
        if not (is_submodule or details.startswith(b"S")):
            continue
        path = directory / os.fsdecode(name)
        if os.path.lexists(path / ".git" if is_submodule else path):
            continue
        if covers(name, prefix):
            absent.add(b"")
        elif covers(prefix, name):
            absent.add(name[len(prefix) :].lstrip(b"/"))
    return sorted(absent)


def read_staged(source: Path, limit: int) -> list[tuple[bytes, int, bytes]] | None:
    """Return the files that Git tracks below a directory that cannot be read, as of its index.

    Returns:
        The relative path, mode and content of each, or None if Git fails or there are more than
            `limit`.
    """
    directory = _find_accessible(source.parent)
    prefix = source.relative_to(directory).as_posix()
    listing = _run_git(directory, (), "--literal-pathspecs", "ls-files", "-z", "-s", "--", prefix)
    lines, files = (listing or b"").split(b"\0")[:-1], []
    if listing is None or len(lines) > limit:
        return None
    for line in lines:
        details, _, name = line.partition(b"\t")
        mode, blob, _ = details.decode().split()
        if (data := _run_git(directory, (), "cat-file", "blob", blob)) is None:
            return None
        files.append((name[len(os.fsencode(prefix)) + 1 :], int(mode, 8), data))
    return files


def _find_accessible(path: Path) -> Path:
    """Return the nearest directory that Git can enter. A container may own a data directory."""
    return next(at for at in (path, *path.parents) if os.path.isdir(at) and os.access(at, os.X_OK))


def _run_git(directory: Path, settings: tuple[str, ...], *arguments: str) -> bytes | None:
    """Return the output of a Git command, or None if it fails."""
    # A Git hook that deploys has variables that refer to its own repository.
    environ = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("GIT_") or name.startswith("GIT_CONFIG_")
    }
    environ |= {"GIT_OPTIONAL_LOCKS": "0", "GIT_NO_LAZY_FETCH": "1", "GIT_ALLOW_PROTOCOL": "none"}
    flags = [word for setting in (*_SETTINGS, *settings) for word in ("-c", setting)]
    try:
        return subprocess.run(
            ["git", "-C", str(directory), *flags, *arguments],
            env=environ,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=TIMEOUT_S,
            check=True,
        ).stdout
    except (OSError, subprocess.SubprocessError):
        return None

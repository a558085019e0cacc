"""Reads and writes the files in a task's directory."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
from collections.abc import Mapping
from pathlib import Path

import msgspec

from skep.domain.base import Pairs, TaskId, decoder, encode, pairs
from skep.domain.options.templates import expand_run
from skep.domain.spec.service import RunSpec
from skep.runtime import quarantine
from skep.runtime.diskwork import open_fd
from skep.worker.engine.adapters import secret_store
from skep.worker.engine.process.adapters import logs
from skep.worker.engine.process.core.environment import environment_script
from skep.worker.engine.process.core.launch import Stdio, Tools, fstab, script
from skep.worker.engine.process.core.records import (
    ENVIRONMENT_FILE,
    EXIT_FILE,
    FSTAB_FILE,
    HOSTS_FILE,
    MAIN_FILE,
    RECORD_FILE,
    RECORD_FORMAT,
    RESOLV_FILE,
    SCRIPT_FILE,
    SHIM_LOG_FILE,
    STDERR_FILE,
    STDOUT_FILE,
    ExitRecord,
    MainProcess,
    TaskRecord,
    format_exit,
    parse_exit,
    parse_main,
)

# `main` and `exit` have only one or two lines, but a task may have replaced them.
TEXT_LIMIT_BYTES = 64 * 1024
# A directory is renamed with this prefix before removal, so that a crash leaves no partial task.
REMOVED_MARK = ".removed-"

_decode_record = decoder(TaskRecord)


def read_text(path: Path) -> str:
    """Return a small file's text, or "" if it is missing or not a regular file."""
    try:
        with logs.open_regular_file(path) as fd:
            return os.read(fd, TEXT_LIMIT_BYTES).decode(errors="replace")
    except OSError as error:
        # Other errors do not mean that the file is missing.
        if error.errno not in (errno.ENOENT, errno.ELOOP, errno.EINVAL):
            raise
        return ""


def write_dns_files(
    directory: Path, resolv_conf: str, hosts: str, etc: Path = Path("/etc")
) -> None:
    """Write a task's world-readable resolv.conf and hosts files.

    The task inherits the node's search domains, as Docker containers do.
    """
    resolv_conf += search_line(read_text(etc / RESOLV_FILE))
    write_world_readable(directory, {RESOLV_FILE: resolv_conf, HOSTS_FILE: hosts})


def write_world_readable(directory: Path, texts: Mapping[str, str]) -> None:
    """Write world-readable files, which tasks access through a descriptor or a bind mount."""
    directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    for name, text in texts.items():
        (directory / name).write_text(text, errors="surrogateescape")
        (directory / name).chmod(0o644)


def write_task(directory: Path, record: TaskRecord) -> None:
    """Create a task's directory and write its record.

    The record is written last, because its presence marks the task as prepared. Nothing is fsynced:
    the files only matter after a power failure if the task has run, and the shim syncs the record
    along with the exit status.
    """
    directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    for name in (STDOUT_FILE, STDERR_FILE):
        (directory / name).touch()
        if record.user is not None:
            # The task may reopen /dev/stdout, as nginx does for its logs.
            os.chown(directory / name, record.user.uid, record.user.gid)
    temporary = directory / (RECORD_FILE + ".new")
    temporary.write_bytes(encode(record))
    temporary.rename(directory / RECORD_FILE)


def write_script(
    directory: Path, record: TaskRecord, tools: Tools, stdio: Stdio | None = None
) -> None:
    """Write the shim script.

    The script is generated when the task starts, so that it matches the running Skep version.
    """
    (directory / SCRIPT_FILE).write_text(script(record, str(directory), tools, stdio))
    write_environment_files(directory, record, tools)


def write_environment_files(directory: Path, record: TaskRecord, tools: Tools) -> None:
    """Write the environment and fstab files shared by all processes of a task."""
    text = environment_script(read_environment(record), record.working_dir, tools.python, tools.env)
    write_environment(directory, record, ENVIRONMENT_FILE, text)
    write_world_readable(directory, {FSTAB_FILE: fstab(record, str(directory), tools)})


def read_environment(record: TaskRecord) -> Pairs:
    """Return a task's variables with their secrets. Raises Rejected if those have been lost."""
    if not record.secret_env:
        return record.env
    secrets = secret_store.read(Path(record.secrets_directory)) if record.secrets_directory else {}
    run = expand_run(RunSpec(env=record.secret_env), record.values, secrets=secrets)
    return pairs({**dict(record.env), **dict(run.env)})


def write_environment(directory: Path, record: TaskRecord, name: str, text: str) -> None:
    """Write an environment script. If it may contain secrets, only a symlink is written to disk."""
    if not record.secrets_directory:
        write_world_readable(directory, {name: text})
        return
    path = Path(record.secrets_directory, name)
    path.write_text(text, errors="surrogateescape")
    path.chmod(0o644)
    with contextlib.suppress(FileExistsError):
        (directory / name).symlink_to(path)


class UnreadableRecord(Exception):
    """A task record is corrupt or was written by a newer release."""


def read_record(directory: Path) -> TaskRecord | None:
    """Return a task's record, or None if it has none. Raises UnreadableRecord if it is invalid."""
    try:
        record = _decode_record((directory / RECORD_FILE).read_bytes())
    except FileNotFoundError:
        return None
    except (OSError, msgspec.DecodeError) as error:
        quarantine.raise_if_transient(error)
        raise UnreadableRecord(str(error)) from None
    if record.format > RECORD_FORMAT:
        raise UnreadableRecord(
            f"unsupported record format {record.format}: this release supports {RECORD_FORMAT}"
        )
    return record


def was_started(directory: Path) -> bool:
    """Return whether a task, or at least its shim, has been started."""
    names = (SHIM_LOG_FILE, MAIN_FILE, EXIT_FILE)
    return any(os.path.lexists(directory / name) for name in names)


def read_main(directory: Path) -> tuple[MainProcess, int] | None:
    """Return a task's main process and start time, or None if `main` is missing or incomplete."""
    path = directory / MAIN_FILE
    try:
        main = parse_main(read_text(path))
        return None if main is None else (main, path.stat().st_mtime_ns)
    except OSError as error:
        quarantine.raise_if_transient(error)
        return None


def read_exit(directory: Path) -> ExitRecord | None:
    """Return a task's exit status and time, or None if `exit` is missing or incomplete."""
    path = directory / EXIT_FILE
    record = parse_exit(read_text(path))
    if record is None or record.finished_at_ns is not None:
        return record
    return ExitRecord(exit_code=record.exit_code, finished_at_ns=path.stat().st_mtime_ns)


def write_exit(directory: Path, record: ExitRecord) -> None:
    """Write a task's exit status atomically and durably."""
    temporary = directory / (EXIT_FILE + ".new")
    with open_fd(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600) as fd:
        os.write(fd, format_exit(record).encode())
        os.fsync(fd)
    temporary.rename(directory / EXIT_FILE)
    sync_path(directory)


def sync_path(path: Path) -> None:
    """Flush a file or directory to disk."""
    with open_fd(path, os.O_RDONLY) as fd:
        os.fsync(fd)


def list_tasks(root: Path) -> list[TaskId]:
    """Return the IDs of all tasks that have a directory, and finish any interrupted removals."""
    tasks = []
    for entry in sorted(root.iterdir()):
        if entry.name.startswith(REMOVED_MARK):
            shutil.rmtree(entry, ignore_errors=True)
        elif entry.is_dir() and entry.name.isalnum():
            # Skip directories that Skep did not create, such as lost+found.
            tasks.append(TaskId(entry.name))
    return tasks


def remove_task(directory: Path) -> None:
    """Remove a task's directory. After a crash, `list_tasks` finishes the removal."""
    marked = directory.with_name(REMOVED_MARK + directory.name)
    try:
        directory.rename(marked)
    except FileNotFoundError:
        return
    except OSError:
        # An earlier removal of the same task was interrupted.
        shutil.rmtree(marked, ignore_errors=True)
        directory.rename(marked)
    shutil.rmtree(marked)


def last_line(path: Path, limit_bytes: int = 500) -> str:
    """Return the last non-blank line of a file, or "" if there is none."""
    try:
        with logs.open_regular_file(path) as fd:
            start = max(0, os.fstat(fd).st_size - limit_bytes)
            lines = os.pread(fd, limit_bytes, start).decode(errors="replace").split("\n")
    except OSError:
        return ""
    return next((line.strip() for line in reversed(lines) if line.strip()), "")


def search_line(resolv_conf: str) -> str:
    """Return the search domain line of a resolv.conf, or "" if there is none.

    If there are several, the last one is returned, because that is the one libc uses.
    """
    lines = resolv_conf.splitlines()
    search_lines = [line for line in lines if line.split()[:1] in (["search"], ["domain"])]
    return f"{search_lines[-1]}\n" if search_lines else ""

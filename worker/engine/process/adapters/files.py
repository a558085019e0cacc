"""The files in a task's folder."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Mapping
from pathlib import Path

import msgspec

from skep.domain.base import TaskId, decoder, encode
from skep.runtime import quarantine
from skep.worker.engine.process.adapters import logs
from skep.worker.engine.process.core.environment import environment_script
from skep.worker.engine.process.core.launch import Tools, fstab, script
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

# `main` and `exit` have one or two lines, but a task may have replaced them.
TEXT_LIMIT_BYTES = 64 * 1024
# A folder is renamed with this prefix before its removal, so that a crash leaves no partial task.
REMOVED_MARK = ".removed-"

_decode_record = decoder(TaskRecord)


def read_text(path: Path) -> str:
    """A small file's text; "" if there is none, or something else than a file."""
    try:
        with logs.opened(path) as fd:
            return os.read(fd, TEXT_LIMIT_BYTES).decode(errors="replace")
    except OSError as error:
        # Other errors don't mean that there is no file.
        if error.errno not in (errno.ENOENT, errno.ELOOP, errno.EINVAL):
            raise
        return ""


def write_names(folder: Path, resolv_conf: str, hosts: str, etc: Path = Path("/etc")) -> None:
    """Write a prepared task's resolv.conf and hosts, readable for all users. The node's search
    domains apply to its tasks, too, as Docker does it for containers."""
    resolv_conf += search_line(read_text(etc / RESOLV_FILE))
    write_open(folder, {RESOLV_FILE: resolv_conf, HOSTS_FILE: hosts})


def write_open(folder: Path, texts: Mapping[str, str]) -> None:
    """Write files that all users may read who get an open one, or see it mounted."""
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    for name, text in texts.items():
        (folder / name).write_text(text, errors="surrogateescape")
        (folder / name).chmod(0o644)


def write_task(folder: Path, record: TaskRecord) -> None:
    """Write a task's folder. The record comes last, since a folder with a record is a prepared
    task. Nothing is synced: it doesn't matter after a power failure until the task has run, and the
    shim syncs the record together with the exit."""
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    for name in (STDOUT_FILE, STDERR_FILE):
        (folder / name).touch()
        if record.user is not None:
            # The task may open /dev/stdout again, as nginx does for its logs.
            os.chown(folder / name, record.user.uid, record.user.gid)
    temporary = folder / (RECORD_FILE + ".new")
    temporary.write_bytes(encode(record))
    temporary.rename(folder / RECORD_FILE)


def write_script(folder: Path, record: TaskRecord, tools: Tools) -> None:
    """Write what a shim runs. Done when the task starts, so that it fits this release."""
    (folder / SCRIPT_FILE).write_text(script(record, str(folder), tools))
    write_surroundings(folder, record, tools)


def write_surroundings(folder: Path, record: TaskRecord, tools: Tools) -> None:
    """Write what each program of a task needs: its environment and its mounts."""
    text = environment_script(record.env, record.working_dir, tools.python, tools.env)
    write_open(folder, {FSTAB_FILE: fstab(record, str(folder), tools), ENVIRONMENT_FILE: text})


class Unreadable(Exception):
    """A record is damaged, or of a newer release."""


def read_record(folder: Path) -> TaskRecord | None:
    """The record of a prepared task; None if there is none. Raises Unreadable."""
    try:
        record = _decode_record((folder / RECORD_FILE).read_bytes())
    except FileNotFoundError:
        return None
    except (OSError, msgspec.DecodeError) as error:
        quarantine.raise_passing(error)
        raise Unreadable(str(error)) from None
    if record.format > RECORD_FORMAT:
        raise Unreadable(f"it has format {record.format}, this release reads {RECORD_FORMAT}")
    return record


def was_started(folder: Path) -> bool:
    """Whether a task has been started, or at least its shim."""
    names = (SHIM_LOG_FILE, MAIN_FILE, EXIT_FILE)
    return any(os.path.lexists(folder / name) for name in names)


def read_main(folder: Path) -> tuple[MainProcess, int] | None:
    """A task's own process and the wall time of its start; None without a complete file."""
    path = folder / MAIN_FILE
    try:
        main = parse_main(read_text(path))
        return None if main is None else (main, path.stat().st_mtime_ns)
    except OSError as error:
        quarantine.raise_passing(error)
        return None


def read_exit(folder: Path) -> ExitRecord | None:
    """A task's exit with its time; None if there is no complete record."""
    path = folder / EXIT_FILE
    record = parse_exit(read_text(path))
    if record is None or record.ended_ns is not None:
        return record
    return ExitRecord(exit_code=record.exit_code, ended_ns=path.stat().st_mtime_ns)


def write_exit(folder: Path, record: ExitRecord) -> None:
    """Write a task's exit atomically and durably."""
    temporary = folder / (EXIT_FILE + ".new")
    fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        os.write(fd, format_exit(record).encode())
        os.fsync(fd)
    finally:
        os.close(fd)
    temporary.rename(folder / EXIT_FILE)
    sync_path(folder)


def sync_path(path: Path) -> None:
    """Make a file, or a folder's entries, durable."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def list_tasks(root: Path) -> list[TaskId]:
    """The tasks that have a folder. Removes the remains of removed tasks."""
    tasks = []
    for entry in sorted(root.iterdir()):
        if entry.name.startswith(REMOVED_MARK):
            shutil.rmtree(entry, ignore_errors=True)
        elif entry.is_dir() and entry.name.isalnum():
            # Others are not Skep's, such as lost+found.
            tasks.append(TaskId(entry.name))
    return tasks


def remove_task(folder: Path) -> None:
    """Remove a task's folder. After a crash, `list_tasks` removes the rest."""
    marked = folder.with_name(REMOVED_MARK + folder.name)
    try:
        folder.rename(marked)
    except FileNotFoundError:
        return
    except OSError:
        # An earlier removal of the same task was interrupted.
        shutil.rmtree(marked, ignore_errors=True)
        folder.rename(marked)
    shutil.rmtree(marked)


def last_line(path: Path, limit_bytes: int = 500) -> str:
    """The last line of a file that isn't blank; "" if there is none."""
    try:
        with logs.opened(path) as fd:
            start = max(0, os.fstat(fd).st_size - limit_bytes)
            lines = os.pread(fd, limit_bytes, start).decode(errors="replace").split("\n")
    except OSError:
        return ""
    return next((line.strip() for line in reversed(lines) if line.strip()), "")


def search_line(resolv_conf: str) -> str:
    """The line of a node's resolv.conf that names its search domains; "" if there is none. Of
    several, the C library uses the last one."""
    lines = resolv_conf.splitlines()
    found = [line for line in lines if line.split()[:1] in (["search"], ["domain"])]
    return f"{found[-1]}\n" if found else ""

"""Guards of tasks that must never run twice, which stop them when the agent can't.

Managers start a replacement once this node must have stopped the task. An agent that is dead or
suspended stops nothing, so each such task has a small shell script beside it. The script outlives
the agent, reads when a leader last answered (`skep.worker.session.leader_contact`), and acts a
little later than the agent would.
"""

from __future__ import annotations

import fcntl
import logging
import math
import os
import subprocess
from collections.abc import Iterable
from pathlib import Path

from skep.domain.base import SECOND_NS, TaskId
from skep.domain.signals import parse_signal
from skep.domain.spec.service import DOCKER, TaskSpec
from skep.worker.core.task import TaskMachine
from skep.worker.engine.process.adapters.proc import read_stat
from skep.worker.engine.process.core.records import Stat
from skep.worker.session.leader_contact import PATH

log = logging.getLogger(__name__)

FOLDER = "guards"
# The agent checks once a second. Managers allow for more.
LATER_S = 2

# Its arguments are the process's id and start time, the file of answers, the seconds of silence,
# the signal, and the seconds of grace. Another process with the same id has another start time.
_SCRIPT = """\
trap : HUP INT QUIT TERM
pid=$1 born=$2 answers=$3 limit=$4 signal=$5 grace=$6 lock=$7 last=0
runs() {
  read -r stat 2>/dev/null <"/proc/$pid/stat" || return 1
  set -- ${stat##*) }
  [ "${20}" = "$born" ] && [ "$1" != Z ]
}
while runs; do
  while read -r line; do last=${line:-$last}; done 2>/dev/null <"$answers"
  read -r up rest </proc/uptime
  if [ $((${up%.*} - ${last%.*})) -ge "$limit" ]; then
    kill -s "$signal" "$pid"
    while runs && [ "$grace" -gt 0 ]; do sleep 1; grace=$((grace - 1)); done
    runs && kill -s KILL "$pid"
    break
  fi
  sleep 1
done
rm -f "$lock"
"""


class Guards:
    """The guards of one node's tasks; `folder` is the agent's own."""

    def __init__(self, folder: Path) -> None:
        self._answers = folder / PATH
        self._locks = folder / FOLDER
        # None for a guard that an earlier agent process has started.
        self._guards: dict[TaskId, subprocess.Popen[bytes] | None] = {}

    def keep(self, tasks: Iterable[TaskMachine]) -> None:
        """Guard each of these tasks that must never run twice and has a process."""
        found = {
            task.assignment.task.id: task
            for task in tasks
            if task.assignment.spec.task.is_exclusive and task.status.pid and not task.is_over
        }
        for task_id, guard in tuple(self._guards.items()):
            if (guard is not None and guard.poll() is not None) or (
                guard is None and task_id not in found
            ):
                del self._guards[task_id]
        for task_id in found.keys() - self._guards.keys():
            try:
                self._guards[task_id] = self._begin(found[task_id])
            except OSError as error:
                log.warning("task=%s unguarded why=%s", task_id, error)

    def _begin(self, task: TaskMachine) -> subprocess.Popen[bytes] | None:
        task_id, spec, pid = task.assignment.task.id, task.assignment.spec.task, task.status.pid
        assert pid is not None
        stat = read_stat(pid)
        if stat is None or (spec.engine == DOCKER and not _is_init(pid)):
            log.warning("task=%s unguarded why=its process %d is not visible here", task_id, pid)
            return None
        self._locks.mkdir(exist_ok=True)
        path = self._locks / task_id
        lock = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return subprocess.Popen(
                ["/bin/sh", "-c", _SCRIPT, "skep-guard", *self._arguments(spec, stat, path)],
                stdin=lock,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                cwd="/",
                start_new_session=True,
            )
        except BlockingIOError:
            return None
        finally:
            os.close(lock)

    def _arguments(self, spec: TaskSpec, stat: Stat, lock: Path) -> tuple[str, ...]:
        limit_s = math.ceil((spec.stop_after_disconnect_ns or 0) / SECOND_NS) + LATER_S
        signal = parse_signal(spec.run.stop_signal or "SIGTERM", "stop_signal")
        grace_s = spec.run.stop_grace_ns // SECOND_NS
        arguments = (stat.pid, stat.start_ticks, self._answers, limit_s, signal, grace_s, lock)
        return tuple(map(str, arguments))


def _is_init(pid: int) -> bool:
    """Whether a process is the first one of a container, where its id is 1."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        return False
    return any(line.startswith("NSpid:") and line.split()[2:][-1:] == ["1"] for line in lines)

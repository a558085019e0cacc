"""Watchdogs that fence at-most-once tasks when the agent cannot stop them.

Managers start a replacement once this node is guaranteed to have stopped the task. A dead or
suspended agent cannot stop it, so a small shell script runs alongside each such task. The script
outlives the agent, reads the time of the leader's last response
(`skep.worker.session.leader_contact`), and stops the task slightly later than the agent would. It
first kills the task's dependents, which must not outlive the rules that the task removes.
"""

from __future__ import annotations

import fcntl
import logging
import math
import os
import subprocess
from collections.abc import Iterable, Sequence
from pathlib import Path

from skep.domain.base import SECOND_NS, TaskId
from skep.domain.signals import parse_signal
from skep.domain.spec.service import DEFAULT_STOP_SIGNAL, DOCKER, TaskSpec
from skep.worker.core.task import TaskMachine
from skep.worker.engine.adapters.procfs import is_namespace_init, read_stat
from skep.worker.engine.core.procstat import Stat
from skep.worker.engine.docker.adapters.processes import identify_main
from skep.worker.session.leader_contact import PATH

log = logging.getLogger(__name__)

LOCK_DIRECTORY = "watchdogs"
# The agent checks once per second. Managers allow a larger margin.
EXTRA_DELAY_S = 2

# Arguments: the PID and start time of the process, the leader contact file, the timeout in seconds,
# the signal, and the grace period in seconds. The start time guards against PID reuse. The grace
# period is measured in hundredths of a second of uptime, because each `sleep 1` can take much
# longer on a node that is out of memory.
_SCRIPT = """\
trap : HUP INT QUIT TERM
pid=$1 born=$2 answers=$3 limit=$4 signal=$5 grace=$6 lock=$7 last=0
is_alive() {
  read -r stat 2>/dev/null <"/proc/$1/stat" || return 1
  since=$2
  set -- ${stat##*) }
  [ "${20}" = "$since" ] && [ "$1" != Z ]
}
runs() { is_alive "$pid" "$born"; }
while runs; do
  while read -r line; do last=${line:-$last}; done 2>/dev/null <"$answers"
  read -r up rest </proc/uptime
  if [ $((${up%.*} - ${last%.*})) -ge "$limit" ]; then
    killed=
    while read -r other ticks; do
      is_alive "$other" "$ticks" && kill -s KILL "$other" && killed=yes
    done 2>/dev/null <"$lock.dependents"
    [ -z "$killed" ] || sleep 0.2
    kill -s "$signal" "$pid"
    deadline=$((${up%.*}${up#*.} + grace * 100))
    while runs && [ "${up%.*}${up#*.}" -lt "$deadline" ]; do
      sleep 1
      read -r up rest </proc/uptime
    done
    runs && kill -s KILL "$pid"
    break
  fi
  sleep 1
done
rm -f "$lock" "$lock.dependents"
"""


class FencingWatchdogs:
    """The watchdogs of one node's tasks. `directory` is the agent's state directory."""

    def __init__(self, directory: Path) -> None:
        self._contact_path = directory / PATH
        self._locks = directory / LOCK_DIRECTORY
        # The value is None for a watchdog that a previous agent process started.
        self._watchdogs: dict[TaskId, subprocess.Popen[bytes] | None] = {}
        self._dependents: dict[TaskId, list[int]] = {}

    def reconcile(self, tasks: Iterable[TaskMachine]) -> None:
        """Ensure that every running at-most-once task in `tasks` has a watchdog."""
        tasks = tuple(tasks)
        exclusive = {
            task.assignment.task.id: task
            for task in tasks
            if task.assignment.spec.task.is_exclusive and task.status.pid and not task.is_finished
        }
        for task_id, watchdog in tuple(self._watchdogs.items()):
            if (watchdog is not None and watchdog.poll() is not None) or (
                watchdog is None and task_id not in exclusive
            ):
                del self._watchdogs[task_id]
        for task_id in sorted(exclusive.keys() - self._watchdogs.keys()):
            try:
                self._watchdogs[task_id] = self._start(exclusive[task_id])
            except OSError as error:
                log.warning("task=%s watchdog not started why=%s", task_id, error)
        dependents = [task for task in tasks if task.assignment.task.owner_task_ids]
        previous = self._dependents
        self._dependents = {task_id: _list_pids(task_id, dependents) for task_id in exclusive}
        for task_id, pids in self._dependents.items():
            if pids != previous.get(task_id, []):
                self._write_dependents(task_id, pids)

    def _write_dependents(self, task_id: TaskId, pids: list[int]) -> None:
        lines = [f"{stat.pid} {stat.start_ticks}\n" for stat in filter(None, map(read_stat, pids))]
        try:
            (self._locks / f"{task_id}.dependents").write_text("".join(lines))
        except OSError as error:
            log.warning("task=%s dependents not watched why=%s", task_id, error)

    def _start(self, task: TaskMachine) -> subprocess.Popen[bytes] | None:
        task_id, spec, pid = task.assignment.task.id, task.assignment.spec.task, task.status.pid
        assert pid is not None
        stat = read_stat(pid)
        if stat is None or not _is_visible(task, pid):
            log.warning(
                "task=%s watchdog not started why=process %d is not visible to the agent",
                task_id,
                pid,
            )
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
        limit_s = math.ceil((spec.stop_after_disconnect_ns or 0) / SECOND_NS) + EXTRA_DELAY_S
        signal = parse_signal(spec.run.stop_signal or DEFAULT_STOP_SIGNAL, "stop_signal")
        grace_s = spec.run.stop_grace_ns // SECOND_NS
        arguments = (stat.pid, stat.start_ticks, self._contact_path, limit_s, signal, grace_s, lock)
        return tuple(map(str, arguments))


def _is_visible(task: TaskMachine, pid: int) -> bool:
    """Return whether a PID is the task's. With a remote engine, it is an unrelated process."""
    if task.assignment.spec.task.engine != DOCKER:
        return True
    return is_namespace_init(pid) or identify_main(task.status.container_id.hex(), pid) is not None


def _list_pids(owner_id: TaskId, dependents: Sequence[TaskMachine]) -> list[int]:
    """Return the main processes of the tasks that are bound to an owner, directly or not."""
    pids: list[int] = []
    owner_ids = [owner_id]
    for task_id in owner_ids:
        for machine in dependents:
            task, pid = machine.assignment.task, machine.status.pid
            if task_id in task.owner_task_ids and task.id not in owner_ids:
                owner_ids.append(task.id)
                pids += [pid] if pid and _is_visible(machine, pid) else []
    return pids

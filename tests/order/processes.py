"""An implementation of `tests.order.plays.Deployer` on a local cluster.

Tasks are real processes or containers. Processes ignore their image, so files that would be private
to a container are stored in a shared directory, with the task ID in their names.
"""

from __future__ import annotations

import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path

import yaml

from skep.domain.base import TaskId
from skep.domain.messages.control import WatchEvent
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import DesiredState, TaskState, order
from skep.domain.spec.service import DOCKER
from tests.order.plays import NAME
from tests.support.commands import Commands
from tests.support.local_cluster import LocalCluster

DEADLINE_S = 20.0
# Cases sleep only to confirm that nothing else happens, so long sleeps are capped.
LONGEST_SLEEP_S = 8.0
WITHIN_S = 300.0
SERVE = """#!/bin/sh
# Runs until its stop signal, and ends after "$1" seconds.
trap 'sleep "${1:-0}"; exit 0' TERM
while :; do sleep 0.1 & wait $!; done
"""


def with_deadline(text: str) -> str:
    """Return the stack file with a short health deadline on every service."""
    file = yaml.safe_load(text)
    for service in file["services"].values():
        deployed = service.setdefault("deploy", {})
        if "job" not in deployed.get("mode", ""):
            deployed.setdefault("update_config", {})["x-healthy-deadline"] = f"{DEADLINE_S:g}s"
    return str(yaml.safe_dump(file, sort_keys=False))


def as_process(text: str, directory: Path) -> str:
    """Return the stack file rewritten to run processes, with their files in `directory`."""
    file = yaml.safe_load(text)
    for service in file["services"].values():
        service.pop("volumes", None)
        service.setdefault("x-engine", "process")
        if "image" in service and "extends" not in service:
            service.setdefault("command", "serve")
        if isinstance(service.get("command"), str):
            service["command"] = _rewrite_paths(service["command"], directory)
        for key in ("post_start", "pre_stop"):
            for hook in service.get(key, ()):
                words = shlex.split(hook["command"])
                note = f'echo "$$SKEP_SERVICE_NAME.$$SKEP_TASK_SLOT $$0" >>{directory}/hooks'
                label = f"{key} {shlex.join(words)}"
                hook["command"] = ["sh", "-c", f'{note}; exec "$$@"', label, *words]
        if "healthcheck" in service:
            test = " ".join(service["healthcheck"]["test"][1:])
            service["healthcheck"]["test"] = ["CMD-SHELL", _rewrite_paths(test, directory)]
    return str(yaml.safe_dump(file, sort_keys=False))


def _rewrite_paths(command: str, directory: Path) -> str:
    command = re.sub(r"(?<=\s)/s/", f"{directory}/shared/", command)
    command = re.sub(r"(?<=\s)/ok\b", f"{directory}/ok.$$SKEP_TASK_ID", command)
    return re.sub(r"\bserve\b", f"{directory}/serve", command)


class Processes:
    """Runs `skep` on `cluster`, with files in `directory`."""

    deadline_s = DEADLINE_S

    def __init__(self, cluster: LocalCluster, files: Mapping[str, str], directory: Path) -> None:
        self.files = dict(files)
        self.output = ""
        self.shortens_deadlines = True
        self._cluster = cluster
        self._uses_containers = cluster.sdk.info().cluster.default_engine == DOCKER
        self._directory = directory
        self._services: dict[str, Service] = {}
        self._tasks: dict[TaskId, set[str]] = {}
        self._version = cluster.sdk.services.snapshot().version
        (directory / "shared").mkdir()
        (directory / "s").mkdir()
        (directory / "serve").write_text(SERVE)
        (directory / "serve").chmod(0o755)

    # -------------------------------------------------------------------------------- commands

    def deploy(
        self,
        *names: str,
        interrupted_after_s: float | None = None,
        prune: bool = False,
        keep: bool = False,
        **environ: str,
    ) -> int:
        for name, text in self.files.items():
            if self.shortens_deadlines:
                text = with_deadline(text)
            if self._uses_containers:
                # A relative path would become a volume that each node has, and keeps between cases.
                text = text.replace("./s:", f"{self._directory}/s:")
            else:
                text = as_process(text, self._directory)
            (self._directory / name).write_text(text)
        # Each case mounts another directory at the same target.
        words = ["stack", "deploy", "--quiet", "--accept-new-storage", NAME]
        for name in names or ("compose.yaml",):
            words += ["-c", str(self._directory / name)]
        words += ["--prune"] * prune + ["--keep"] * keep
        return self._run(words, environ, interrupted_after_s)

    def _run(
        self, words: list[str], environ: Mapping[str, str], interrupted_after_s: float | None = None
    ) -> int:
        environ = {**self._cluster.environ, **environ}
        if interrupted_after_s is None:
            result = Commands(dict(environ)).run(*words, within_s=WITHIN_S)
            self.output = result.stdout + result.stderr
            return result.returncode
        # Shells make background jobs ignore SIGINT, and child processes inherit that.
        command = subprocess.Popen(
            ["env", "--default-signal=INT", sys.executable, "-m", "skep.cli.main", *words],
            env=environ,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            stdin=subprocess.DEVNULL,
            text=True,
        )
        time.sleep(interrupted_after_s)
        command.send_signal(signal.SIGINT)
        self.output, _ = command.communicate(timeout=WITHIN_S)
        return command.returncode

    def remove(self) -> None:
        assert self._run(["stack", "rm", NAME], {}) == 0, self.output

    def restart(self, service: str) -> None:
        assert self._run(["restart", f"{NAME}_{service}"], {}) == 0, self.output

    def execute(self, service: str, *words: str) -> None:
        if self._uses_containers:
            self._cluster.skep("exec", f"{NAME}_{service}.1", *words)
            return
        for task in self._cluster.sdk.tasks.list(service=f"{NAME}_{service}"):
            script = _rewrite_paths(" ".join(words), self._directory).replace(
                "$$SKEP_TASK_ID", task.id
            )
            subprocess.run(["sh", "-c", script], check=True)

    def sleep(self, seconds: float) -> None:
        time.sleep(min(seconds, LONGEST_SLEEP_S))

    # ----------------------------------------------------------------------------- observations

    def events(self) -> list[str]:
        until, descriptions = self._cluster.sdk.services.snapshot().version, list[str]()
        watched = self._cluster.sdk.watch(from_version=self._version, kinds=("service", "task"))
        for event in watched:
            for change in (event, *event.batch):
                descriptions += self._describe_changes(change)
            if event.version >= until:
                break
        watched.close()
        self._version = until
        return descriptions

    def _describe_changes(self, event: WatchEvent) -> list[str]:
        if event.service is not None:
            self._services[event.service.id] = event.service
        task = event.task
        if task is None or not task.service_name.startswith(f"{NAME}_"):
            return []
        seen = self._tasks.setdefault(task.id, set())
        unseen = [
            description
            for description in _list_task_events(task, self._services[task.service_id])
            if description not in seen
        ]
        seen.update(unseen)
        return [f"{task.name.removeprefix(f'{NAME}_')} {description}" for description in unseen]

    def hooks(self) -> list[str]:
        path = self._directory / "hooks"
        lines = path.read_text().splitlines() if path.exists() else []
        path.unlink(missing_ok=True)
        return [line.removeprefix(f"{NAME}_") for line in lines]

    def running(self) -> dict[str, int]:
        tasks = [
            task.service_name.removeprefix(f"{NAME}_")
            for task in self._cluster.sdk.tasks.list()
            if task.status.state in (TaskState.STARTING, TaskState.RUNNING)
        ]
        return {name: tasks.count(name) for name in sorted(tasks)}


def _list_task_events(task: Task, service: Service) -> list[str]:
    """Return the events that a task has gone through so far."""
    status, events = task.status, list[str]()
    has_started = status.pid is not None or bool(status.container_id)
    has_run = order(status.state) >= order(TaskState.RUNNING) and status.exit_code is not None
    if has_started or status.state is TaskState.RUNNING or has_run:
        events.append("starts")
    if task.healthy_at_ns is not None and service.spec.task.run.health is not None:
        events.append("is healthy")
    is_stopped = task.desired_state in (DesiredState.SHUTDOWN, DesiredState.REMOVE)
    if is_stopped and (not task.is_terminal or status.state is TaskState.SHUTDOWN):
        events.append("gets its stop signal")
    if has_run:
        code = 143 if status.state is TaskState.SHUTDOWN else status.exit_code
        events.append(f"ends {code}")
    return events

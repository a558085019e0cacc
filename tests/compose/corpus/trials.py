"""Deploys, checks, edits, rolls back and removes stacks, several at a time."""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from tests.compose.cluster import Cluster
from tests.compose.corpus.applications import Stack
from tests.compose.corpus.checks import Deployment

# Most of a trial is spent waiting for monitor periods and health checks.
# More trials starve the stand-ins' health checks on two cores.
CONCURRENT_TRIALS = 4
# Several times what the largest stack takes on a busy machine.
DEPLOY_TIMEOUT = "150s"
_DEFAULT_FILES = (
    *("compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml"),
    *("compose.override.yaml", "docker-compose.override.yml"),
)


@dataclass
class Outcome:
    """The result of a trial."""

    stack: Stack
    output: str = ""
    """The output of the first `skep deploy`."""
    problems: list[str] = field(default_factory=list)


def deploy(stack: Stack, *files: str) -> tuple[int, str]:
    """Run `skep deploy` with these files, or the application's. Return its exit code and output."""
    options = [word for file in files or stack.application.files for word in ("-f", file)]
    result = stack.project.run(
        "deploy", *options, "--wait-timeout", DEPLOY_TIMEOUT, "-p", stack.name
    )
    return result.returncode, result.stdout


def run_trial(cluster: Cluster, stack: Stack) -> Outcome:
    """Deploy a stack, deploy it with edited files and roll it back. Check it after each step."""
    _track_files(stack)
    originals = stack.read_shipped()
    code, output = deploy(stack)
    outcome = Outcome(stack, output)
    if code != 0:
        outcome.problems.append(f"skep deploy exited with code {code}")
    else:
        first = Deployment(cluster, stack)
        outcome.problems += first.check(is_first=True) or (
            _redeploy(cluster, stack, first, originals) or _roll_back(cluster, stack, originals)
        )
    print(f"{stack.name}: {'; '.join(outcome.problems) or 'works'}", flush=True)
    stack.project.run("stack", "rm", stack.name)
    return outcome


def _track_files(stack: Stack) -> None:
    """Put the application in Git, which tells its files from the data that its tasks write."""
    script = f"cd /srv/projects/{stack.name}; git init -q; git add -Af"
    stack.project.machine.execute("sh", "-ec", script)


def _redeploy(
    cluster: Cluster, stack: Stack, first: Deployment, originals: Mapping[Path, bytes]
) -> list[str]:
    """Edit every shipped file, add a variable to every service, and deploy again."""
    for file, content in originals.items():
        # A comment, because a mount can include the stack's own files.
        file.write_bytes(content + b"\n# Edited for the second deploy.\n")
    services = {name: {"environment": {"STANDIN_RELEASE": "2"}} for name in stack.services}
    # It is outside the project, which a service may mount.
    override = f"/srv/{stack.name}-release2.json"
    stack.project.machine.path(override).write_text(json.dumps({"services": services}))
    defaults = [name for name in _DEFAULT_FILES if (stack.project.path / name).exists()]
    code, output = deploy(stack, *(stack.application.files or defaults), override)
    if code != 0:
        return [f"the second skep deploy exited with code {code}:\n{output}"]
    second = Deployment(cluster, stack)
    problems = second.check(is_first=False)
    for name, containers in second.running.items():
        old_ids = {container.details["Id"] for container in first.running[name]}
        problems += [f"{name}: not replaced" for c in containers if c.details["Id"] in old_ids]
    return [f"after the second deploy, {problem}" for problem in problems]


def _roll_back(cluster: Cluster, stack: Stack, originals: Mapping[Path, bytes]) -> list[str]:
    """Roll the second deploy back, if it has edited any files."""
    if not originals:
        return []
    result = stack.project.run("rollback", "--force", "-p", stack.name)
    if result.returncode != 0:
        return [f"the rollback exited with code {result.returncode}:\n{result.stdout}"]
    # The checks compare the tasks' files with the client's.
    for file, content in originals.items():
        file.write_bytes(content)
    problems = Deployment(cluster, stack).check(is_first=False, is_last=True)
    return [f"after the rollback, {problem}" for problem in problems]


@contextlib.contextmanager
def run_trials(cluster: Cluster, stacks: Sequence[Stack]) -> Iterator[dict[str, Future[Outcome]]]:
    """Run trials in the background. Stacks that need the same port run one after the other."""
    changed = threading.Condition()
    active: dict[str, set[int]] = {}

    def run(stack: Stack) -> Outcome:
        ports = stack.list_node_ports()

        def can_start() -> bool:
            return len(active) < CONCURRENT_TRIALS and all(map(ports.isdisjoint, active.values()))

        with changed:
            changed.wait_for(can_start)
            active[stack.name] = ports
        try:
            return run_trial(cluster, stack)
        finally:
            with changed:
                del active[stack.name]
                changed.notify_all()

    # Start with the most contended ports, because their queues determine the total duration.
    claims = [port for stack in stacks for port in stack.list_node_ports()]
    queue = sorted(stacks, key=lambda s: -max(map(claims.count, s.list_node_ports()), default=0))
    with ThreadPoolExecutor(len(stacks)) as pool:
        yield {stack.name: pool.submit(run, stack) for stack in queue}

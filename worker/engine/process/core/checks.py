"""Validates specs for the process engine.

`skep.domain.checks.service` rejects specs that no engine can run before the cluster accepts them.
The adapters validate the host's users, directories and executables when a task is prepared.
"""

from __future__ import annotations

from skep.domain.options.templates import check_templates
from skep.domain.signals import parse_signal
from skep.domain.spec.service import DEFAULT_STOP_SIGNAL, PROCESS, RunSpec, ServiceSpec
from skep.errors import Rejected


def check_spec(spec: ServiceSpec) -> None:
    """Raise Rejected, naming the invalid field, if the process engine cannot run the spec."""
    run = spec.task.run
    _check_command(run)
    _check_strings(run)
    parse_signal(run.stop_signal or DEFAULT_STOP_SIGNAL, "spec.task.run.stop_signal")
    if run.working_dir and not run.working_dir.startswith(("/", "{{.Node.Router}}")):
        _reject("spec.task.run.working_dir", f'"{run.working_dir}" must start with /')
    check_templates(run)


def _reject(field: str, reason: str) -> None:
    raise Rejected(f"{field}: {reason}", field=field)


def _check_command(run: RunSpec) -> None:
    argv = run.command + run.args
    if not argv and run.image:
        raise Rejected(
            f'engine "{PROCESS}" runs executables on the node and cannot run image "{run.image}"; '
            "set `command`, or choose a container `engine`",
            field="spec.task.run.image",
        )
    if not argv or not argv[0]:
        raise Rejected(
            f'engine "{PROCESS}" requires `command` to be set', field="spec.task.run.command"
        )


def _check_strings(run: RunSpec) -> None:
    for name, _ in run.env:
        if not name or "=" in name:
            _reject("spec.task.run.env", f'invalid environment variable name "{name}"')
    strings = {
        "spec.task.run.command": run.command,
        "spec.task.run.args": run.args,
        "spec.task.run.env": tuple(part for pair in run.env for part in pair),
        "spec.task.run.working_dir": (run.working_dir,),
        "spec.task.run.user": (run.user,),
        "spec.task.run.health.test": run.health.test if run.health else (),
    }
    for field, texts in strings.items():
        if any("\0" in text for text in texts):
            _reject(field, "must not contain a NUL byte")

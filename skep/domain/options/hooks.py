"""Options of lifecycle hooks."""

from __future__ import annotations

from dataclasses import replace

from skep.domain.options.option import Option, Type, items
from skep.domain.options.types import COMMAND, ENVIRONMENT, FOLDER, TEXT, TRUTH
from skep.domain.spec.hooks import Hook

_COMMAND = replace(
    COMMAND,
    problem=lambda words: "must not contain a NUL character" if "\0" in "".join(words) else "",
)
# Hooks have the same restrictions for deployers as the service itself.
_OPTIONS = (
    Option("command", _COMMAND, "command").for_all(),
    Option("user", TEXT, "user").for_all(),
    Option("working_dir", FOLDER, "working_dir").for_all(),
    Option("env", ENVIRONMENT, "environment").for_all(),
    Option("is_privileged", TRUTH, "privileged"),
)
_ONLY_BEFORE = Type(problem=lambda _: "is only supported in 'pre_start' hooks; remove it")


def _without_program(hook: Hook) -> str:
    return "" if hook.command and hook.command[0] else "'command' is required"


HOOKS: Type = items(
    Hook,
    (
        *_OPTIONS,
        Option("image", _ONLY_BEFORE).for_all(),
        Option("is_per_replica", _ONLY_BEFORE).for_all(),
    ),
    problem=_without_program,
    unsupported={
        "image": "this hook runs inside the task; remove the key",
        "per_replica": "this hook always runs in every task; remove the key",
    },
)
"""Hooks that run inside a task."""

STEPS: Type = items(
    Hook,
    (
        *_OPTIONS,
        Option("image", TEXT, "image").for_all(),
        Option("is_per_replica", TRUTH, "per_replica").for_all(),
    ),
)
"""Hooks that run before the task's main process."""

"""The options of `x-backup`, and of the cluster's backup policy."""

from __future__ import annotations

from skep.domain.options.option import Option, Type, within
from skep.domain.options.servicetypes import CRON, ZONE
from skep.domain.options.types import BOOLEAN, DIRECTORY, number, texts
from skep.domain.options.values import name_problem
from skep.domain.spec.backups import BackupPolicy, BackupSpec, Retention

RETENTION_LIMIT = 1_000
"""Maximum count of a retention rule. Each backup is a row in the cluster database."""
COMMAND_LIMIT = 16_384
"""Maximum length of a command, which is passed to the shell as a single argument."""


def _find_command_problem(command: str) -> str:
    if len(command) > COMMAND_LIMIT:
        return f"must not be longer than {COMMAND_LIMIT} characters; use a script"
    if "\0" in command:
        return "must not contain a NUL character"
    return "" if command.strip() else "must not be blank"


def _find_destination_problem(name: str) -> str:
    # The value is not quoted, because a URL can contain a password.
    return name_problem("destination", name) and (
        "must be the name of a destination; admins add one with 'skep backup destination set'"
    )


_COMMAND = Type(problem=_find_command_problem)

BACKUP_DEFAULTS = BackupSpec(policy=BackupPolicy(keep=Retention()))
RETENTION = tuple(
    Option(rule, number(0, RETENTION_LIMIT), rule).allow_deployers()
    for rule in Retention.__struct_fields__
)
POLICY = (
    Option("schedule", CRON, "schedule").allow_deployers(),
    Option("timezone", ZONE, "timezone").allow_deployers(),
    *within("keep", "keep.", "", RETENTION),
    Option("destination", Type(problem=_find_destination_problem), "destination").allow_deployers(),
)
BACKUP = (
    *within("policy", "", "", POLICY),
    Option("is_disabled", BOOLEAN).allow_deployers(),
    Option("volumes", texts(DIRECTORY.problem), "volumes").allow_deployers(),
    Option("dump", _COMMAND, "dump").allow_deployers(),
    Option("restore", _COMMAND, "restore").allow_deployers(),
    Option("stop", BOOLEAN, "stop").allow_deployers(),
    Option("verify", _COMMAND, "verify").allow_deployers(),
)

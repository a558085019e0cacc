"""Validates references to secrets in variables, and the values that they expand to.

Managers check the values when a spec is written, and agents again before they prepare a task. No
error contains a value or its size.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

from skep.domain.base import Struct, encode
from skep.domain.options.templates import Secrets, expand_run, list_secret_keys, sample_values
from skep.domain.secret_variables import (
    REFERENCE,
    bind_secrets,
    iter_environments,
    variable_secrets,
)
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import SecretSpec
from skep.errors import invalid_field

if TYPE_CHECKING:
    from skep.domain.messages.session import FileDependency

# The size of a task's environment. The kernel has the same limit for a single variable.
ENVIRONMENT_LIMIT_BYTES = 128 * 1024
# An encrypted env file has one secret for each variable.
SECRETS_LIMIT = 512
MISPLACED = (
    '{{secret "KEY"}} is only supported in the values of environment variables; set a variable to '
    "it, and read that variable in the task"
)


def check_references(spec: ServiceSpec, field: str) -> None:
    """Raise Rejected if anything but an environment variable refers to a secret."""
    for index, use in enumerate(spec.task.run.configs):
        if not use.is_mounted:
            where = f"{field}.task.run.configs[{index}].is_mounted"
            raise invalid_field(where, "a config must be mounted; variables can only use secrets")
    if b"{{" in encode(spec):
        if (count := len(variable_secrets(bind_secrets(spec.task.run)))) > SECRETS_LIMIT:
            problem = f"variables use too many secrets: {count}, the limit is {SECRETS_LIMIT}"
            raise invalid_field(f"{field}.task.run.env", problem)
        for path in _find_references(spec, field):
            raise invalid_field(path, MISPLACED)


def _find_references(value: object, path: str) -> Iterator[str]:
    """Yield the path of each string that refers to a secret, except in environment variables."""
    if isinstance(value, str) and REFERENCE.search(value):
        yield path
    elif isinstance(value, Struct):
        for name in value.__struct_fields__:
            if name != "env":
                yield from _find_references(getattr(value, name), f"{path}.{name}")
    elif isinstance(value, tuple):
        for item in value:
            yield from _find_references(item, path)


def decode_secrets(
    spec: ServiceSpec, contents: Mapping[str, SecretSpec | FileDependency], field: str
) -> Secrets:
    """Return the values for a spec's variables, given the content of its secrets by key.

    Raises:
        Rejected: A secret cannot be a variable, or makes the environment too large.
    """
    run, field, secrets = spec.task.run, f"{field}.task.run", dict[str, str]()
    total_bytes = 0
    for path, variables in iter_environments(run):
        for name, key in (
            (name, key) for name, text in variables for key in list_secret_keys(text)
        ):
            if key in contents and key not in secrets:
                total_bytes += len(contents[key].data)
                if problem := _find_problem(contents[key], total_bytes):
                    raise invalid_field(
                        f"{field}.{path}.{name}",
                        f"secret {key!r} cannot be used in variable {name}, because it {problem}",
                    )
                secrets[key] = contents[key].data.decode()
    expanded = expand_run(run, sample_values(run, spec.labels), field, secrets)
    for path, variables in iter_environments(expanded):
        merged = {**dict(expanded.env), **dict(variables)}
        if sum(len(f"{n}={v}".encode()) + 1 for n, v in merged.items()) > ENVIRONMENT_LIMIT_BYTES:
            raise invalid_field(
                f"{field}.{path}",
                f"with its secrets, the environment is larger than {_LIMIT}; mount the largest "
                "secrets as files instead",
            )
    return secrets


_LIMIT = f"{ENVIRONMENT_LIMIT_BYTES // 1024} KiB"


def _find_problem(content: SecretSpec | FileDependency, total_bytes: int) -> str:
    advice = "mount it as a file instead"
    if content.is_template:
        return f"is a template; {advice}"
    if total_bytes > ENVIRONMENT_LIMIT_BYTES:
        return f"would make the environment larger than {_LIMIT}; {advice}"
    if b"\0" in content.data:
        return f"contains a NUL byte; encode it, for example as base64, or {advice}"
    try:
        content.data.decode()
    except UnicodeDecodeError:
        return f"is not valid UTF-8; encode it, for example as base64, or {advice}"
    return ""

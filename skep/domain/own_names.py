"""The names of a task's own service that its health check uses.

Workers add them to the task's /etc/hosts, so that the check reaches that task and no other replica.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from skep.domain.base import Pairs
from skep.domain.spec.service import ServiceSpec

_WORD = re.compile(r"[A-Za-z0-9_.-]+")
_VARIABLE = re.compile(r"\$\{?([A-Za-z_][A-Za-z0-9_]*)")


def find_checked_names(spec: ServiceSpec, test: Sequence[str], env: Pairs) -> tuple[str, ...]:
    """Return the service's names that occur in a health check or in the variables that it uses.

    The first word of the command is skipped, because services are often named after their binary.
    """
    command = " ".join(test[1:]).strip()
    variables = set(_VARIABLE.findall(command))
    texts = (command.partition(" ")[2], *(value for name, value in env if name in variables))
    words = {word.lower().removesuffix(".") for text in texts for word in _WORD.findall(text)}
    names = (
        name.lower()
        for use in spec.task.networks
        for alias in (spec.name, *use.aliases)
        for name in (alias, f"{alias}.{use.network}")
    )
    return tuple(name for name in dict.fromkeys(names) if name in words)

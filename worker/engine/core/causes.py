"""Derives the cause of a task failure from the engine's error message.

Engines build their messages from the phrases below, so the messages and patterns stay in sync.
"""

from __future__ import annotations

import re

from skep.domain.base import pairs
from skep.domain.rows.problems import Cause, ProblemCode, port_cause

# Follows 'executable "NAME"'.
NOT_ON_NODE = "not found on this node"
IN_IMAGE = "in the image"
NO_DEFAULT_COMMAND = "has no default command"
# Follows 'image "NAME": registry HOST'.
NO_SUCH_IMAGE = "has no such image"
# Follows 'image "NAME"'.
BUILT_FOR = "is built for"
NOT_BUILT_FOR_NODE = "is not built for this node"
OTHER_ARCHITECTURE = "for another architecture"
# May be followed by the limit, as "N bytes".
OUT_OF_MEMORY = "out of memory"
OVER_MEMORY_LIMIT = "more memory than its limit"
# Followed by "N processes".
PROCESS_LIMIT = "its limit is"

# The first match wins. Named groups become the cause's details. "failed to execute" is printed by
# setpriv. The wording of 0.2.0 is also accepted, because an upgraded agent may have stored it.
_FAILURES = (
    (rf'executable "(?P<program>[^"]*)" {NOT_ON_NODE}', ProblemCode.NO_PROGRAM),
    (r'"(?P<program>[^"]*)" is no program on this node|failed to execute', ProblemCode.NO_PROGRAM),
    (
        rf'"(?P<program>[^"]*)" (?:(?:not found )?{IN_IMAGE}|in its image)|{NO_DEFAULT_COMMAND}',
        ProblemCode.NO_IMAGE_PROGRAM,
    ),
    (r'image "(?P<image>[^"]*)" is (?:not )?made for ', ProblemCode.WRONG_PLATFORM),
    (rf'image "(?P<image>[^"]*)": registry \S+ {NO_SUCH_IMAGE}', ProblemCode.NO_IMAGE),
    (
        rf'image "(?P<image>[^"]*)" (?:{BUILT_FOR} |{NOT_BUILT_FOR_NODE})|{OTHER_ARCHITECTURE}',
        ProblemCode.WRONG_PLATFORM,
    ),
    (
        rf"(?:{OUT_OF_MEMORY}|{OVER_MEMORY_LIMIT})(?:[^;\d]* (?P<limit>\d+) bytes)?",
        ProblemCode.OUT_OF_MEMORY,
    ),
    (rf"{PROCESS_LIMIT} (?P<limit>\d+) processes", ProblemCode.OUT_OF_PROCESSES),
)
# Matches the wording of both runtimes and shells. Small images often do not include curl.
_NO_HEALTH_PROGRAM = re.compile(r"executable file not found|\w: (?:command )?not found")


def classify_failure(message: str, *, is_started: bool) -> Cause | None:
    """Return the cause of a task's exit or failed start, or None if it is not recognized."""
    if (port_conflict := port_cause(message)).code is ProblemCode.PORT_HELD:
        return port_conflict
    for pattern, code in _FAILURES:
        if match := re.search(pattern, message):
            facts = {name: value for name, value in match.groupdict().items() if value}
            return Cause(code=code, details=pairs(facts))
    return None if is_started else Cause(code=ProblemCode.NOT_STARTED)


def classify_health_failure(output: str) -> Cause | None:
    """Return the cause of a failed health check, or None if it is not recognized."""
    is_missing = _NO_HEALTH_PROGRAM.search(output) is not None
    return Cause(code=ProblemCode.NO_HEALTH_PROGRAM) if is_missing else None

"""Derives the cause of a task failure from the engine's error message.

Engines build these messages from the phrases below, so rewording a phrase keeps it recognized.
"""

from __future__ import annotations

import re

from skep.domain.base import pairs
from skep.domain.rows.problems import Cause, ProblemCode, port_cause

# Follows the quoted name of the executable.
NOT_ON_NODE = "is no program on this node"
IN_IMAGE = "in its image"
NO_DEFAULT_COMMAND = "has no default command"
# Follows 'image "NAME": registry HOST'.
NO_SUCH_IMAGE = "has no such image"
# Follows 'image "NAME"'.
BUILT_FOR = "is made for"
NOT_BUILT_FOR_NODE = "is not made for this node"
OTHER_ARCHITECTURE = "for another architecture"
# May be followed by the limit, as "N bytes".
OUT_OF_MEMORY = "out of memory"
OVER_MEMORY_LIMIT = "more memory than its limit"
# Followed by "N processes".
PROCESS_LIMIT = "its limit is"

# The first match wins. Named groups become the cause's facts. "failed to execute" is from setpriv.
_FAILURES = (
    (rf'"(?P<program>[^"]*)" {NOT_ON_NODE}|failed to execute', ProblemCode.NO_PROGRAM),
    (rf'"(?P<program>[^"]*)" {IN_IMAGE}|{NO_DEFAULT_COMMAND}', ProblemCode.NO_IMAGE_PROGRAM),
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
# As runtimes say it, and as shells do. Small images often lack curl.
_NO_HEALTH_PROGRAM = re.compile(r"executable file not found|\w: (?:command )?not found")


def of_failure(words: str, *, is_started: bool) -> Cause | None:
    """Why a task ended, or could not be started; None if only the words say it."""
    if (held := port_cause(words)).code is ProblemCode.PORT_HELD:
        return held
    for pattern, code in _FAILURES:
        if found := re.search(pattern, words):
            facts = {name: value for name, value in found.groupdict().items() if value}
            return Cause(code=code, facts=pairs(facts))
    return None if is_started else Cause(code=ProblemCode.NOT_STARTED)


def of_health_test(output: str) -> Cause | None:
    """Why a health test fails; None if only its output says it."""
    is_missing = _NO_HEALTH_PROGRAM.search(output) is not None
    return Cause(code=ProblemCode.NO_HEALTH_PROGRAM) if is_missing else None

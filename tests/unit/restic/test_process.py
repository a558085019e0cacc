"""How restic's messages and exit codes are interpreted. tests/backups runs restic itself."""

from __future__ import annotations

import asyncio

import pytest

from skep.restic.backend import SYSTEM_PATH, Backend
from skep.restic.errors import Failure, ResticError
from skep.restic.process import Limits, start_process

pytestmark = pytest.mark.process
VANISHED = "error: lstat data/a: no such file or directory\n"
CONFIG = "Fatal: unable to open config file: Stat: "


def run(stderr: str, ending: str) -> ResticError | None:
    async def body() -> None:
        argv = ("sh", "-c", f'printf "%s\\n" "$0" >&2; {ending}', stderr)
        backend, limits = Backend((), {"PATH": SYSTEM_PATH}, ("hunter2",)), Limits(connect_s=0.0)
        async with start_process(argv, backend, limits, directory="/", discard=False) as process:
            await process.finish()

    try:
        asyncio.run(body())
    except ResticError as error:
        return error
    return None


@pytest.mark.parametrize(
    ("stderr", "ending", "failure"),
    [
        (VANISHED, "exit 3", None),
        (VANISHED, "exit 1", Failure.OTHER),
        ("", "exit 3", Failure.OTHER),
        ("error: read data/b: input/output error\n" + VANISHED * 99, "exit 3", Failure.INCOMPLETE),
        ("can not obtain extended attribute user.a for /data/b:", "exit 0", Failure.INCOMPLETE),
        (CONFIG + "The specified key does not exist.", "exit 1", Failure.MISSING),
        (CONFIG + "Access Denied.", "exit 1", Failure.DENIED),
        ("dial tcp: connection refused\nrepository contains errors", "exit 1", Failure.UNREACHABLE),
        ("Save(<data/1>) returned error, retrying after 1s: (507)", "exec sleep 999", Failure.FULL),
    ],
    ids=range(9),
)
def test_outcome(stderr: str, ending: str, failure: Failure | None) -> None:
    error = run(stderr, ending)
    assert (error and error.failure) is failure


def test_messages_are_redacted_and_bounded() -> None:
    message = str(run("Fatal: \x1b" + "hunter2" * 1000, "exit 1"))
    assert message.startswith("restic failed: ?[redacted]")
    assert "hunter" not in message
    assert len(message) < 500

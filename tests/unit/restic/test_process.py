"""How restic's messages and exit codes are interpreted. tests/backups runs restic itself."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Callable, Coroutine
from typing import Any
from unittest import mock

import pytest

from skep.domain.tasktext import error_text, reveal
from skep.restic.backend import SYSTEM_PATH, Backend
from skep.restic.errors import Failure, ResticError
from skep.restic.process import Limits, start_process
from skep.restic.runner import Restic
from skep.runtime.confinement.grant import EXIT_UNSUPPORTED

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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stderr", "ending", "failure"),
    [
        (VANISHED, "exit 3", None),
        (VANISHED, "exit 1", Failure.OTHER),
        ("", "exit 3", Failure.OTHER),
        ("", f"exit {EXIT_UNSUPPORTED}", Failure.NOT_INSTALLED),
        ("error: read data/b: input/output error\n" + VANISHED * 99, "exit 3", Failure.INCOMPLETE),
        ("can not obtain extended attribute user.a for /data/b:", "exit 0", Failure.INCOMPLETE),
        (CONFIG + "The specified key does not exist.", "exit 1", Failure.MISSING),
        (CONFIG + "Access Denied.", "exit 1", Failure.DENIED),
        ("dial tcp: connection refused\nrepository contains errors", "exit 1", Failure.UNREACHABLE),
        ("Save(<data/1>) returned error, retrying after 1s: (507)", "exec sleep 999", Failure.FULL),
    ],
    ids=range(10),
)
def test_outcome(stderr: str, ending: str, failure: Failure | None) -> None:
    error = run(stderr, ending)
    assert (error and error.failure) is failure


def test_messages_are_redacted_and_bounded() -> None:
    error = run("Fatal: \x1b" + "hunter2" * 1000, "exit 1")
    assert error is not None
    assert str(error) == "restic failed: [redacted]"
    message = reveal(error_text(error))
    assert message.startswith("restic failed: ?[redacted]")
    assert "hunter" not in message
    assert len(message) < 500


@pytest.mark.parametrize(
    ("output", "call"),
    [
        ("[" + "0," * 600_000 + "0]", lambda restic: restic.snapshots()),
        ('{"total_size": -1}', lambda restic: restic.read_back("0" * 64)),
        (f'{{"total_size": {2**63}}}', lambda restic: restic.read_back("0" * 64)),
    ],
    ids=range(3),
)
def test_output_is_validated(
    output: str, call: Callable[[Restic], Coroutine[Any, Any, Any]]
) -> None:
    with mock.patch.object(Restic, "_run", return_value=output), pytest.raises(ResticError):
        asyncio.run(call(Restic(mock.Mock())))


def test_malformed_snapshots_do_not_hide_the_others() -> None:
    valid = {"id": "0" * 64, "time": "2026-01-01T00:00:00Z"}
    rows = [{**valid, "id": "../a"}, {**valid, "time": "0001-01-01T00:00:00"}, valid]
    with mock.patch.object(Restic, "_run", return_value=json.dumps(rows)):
        assert [row.id for row in asyncio.run(Restic(mock.Mock()).snapshots())] == [valid["id"]]


def test_cancellation_is_not_lost_while_the_process_is_closed() -> None:
    async def cancel_after(iterations: int) -> bool:
        has_finished = asyncio.Event()

        async def command() -> None:
            backend = Backend((), {"PATH": SYSTEM_PATH}, ())
            async with start_process(
                ("true",), backend, Limits(), directory="/", discard=False
            ) as process:
                await process.finish()
                has_finished.set()

        task = asyncio.create_task(command())
        task.add_done_callback(lambda _: has_finished.set())
        await has_finished.wait()
        for _ in range(iterations):
            await asyncio.sleep(0)
        was_running = task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task
        assert task.cancelled() == was_running
        return was_running

    iterations = 0
    while asyncio.run(cancel_after(iterations)):
        iterations += 1
    assert iterations

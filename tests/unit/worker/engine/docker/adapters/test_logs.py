"""Tests for reading container logs from a real Docker engine."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from skep.domain.messages.logs import LogLine, LogStream
from skep.domain.tasktext import error_text, reveal
from skep.errors import Rejected, Retryable
from skep.worker.engine.core.lines import PIECE_BYTES
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.adapters.logs import ContainerLog, open_log
from skep.worker.engine.protocol import LogQuery
from tests.support import podman
from tests.support.dockerd import BUSYBOX, Dockerd, busybox_files, unavailable_reason
from tests.unit.worker.engine.process.adapters.harness import eventually, new_env

DEADLINE_S = 60.0
ALL = LogQuery()
FOLLOW = LogQuery(follow=True)
ONE_TO_TEN = [str(number) for number in range(1, 11)]


@dataclass
class Harness:
    """An engine and the containers that one test created."""

    engine: Dockerd
    api: DockerApi
    containers: list[str] = field(default_factory=list)

    def create(
        self, *command: str, driver: str = "json-file", options: object = None, tty: bool = False
    ) -> str:
        body = {
            "Image": BUSYBOX,
            "Cmd": list(command),
            "Tty": tty,
            "OpenStdin": True,
            "HostConfig": {
                "NetworkMode": "none",
                "LogConfig": {"Type": driver, "Config": options or {}},
            },
        }
        container = str(self.engine.call("POST", "/containers/create", body)["Id"])
        self.containers.append(container)
        return container

    def run(self, *command: str, **kwargs: Any) -> str:
        container = self.create(*command, **kwargs)
        self.engine.call("POST", f"/containers/{container}/start")
        return container

    def run_to_completion(self, *command: str, **kwargs: Any) -> str:
        container = self.run(*command, **kwargs)
        self.engine.call("POST", f"/containers/{container}/wait")
        return container

    async def log(self, container: str, query: LogQuery) -> ContainerLog:
        return await open_log(self.api, new_env(), container, query)

    async def lines(self, container: str, query: LogQuery) -> list[str]:
        log = await self.log(container, query)
        texts = [line.text.decode() for line in await read_to_end(log)]
        log.close()
        return texts


async def read_to_end(log: ContainerLog) -> list[LogLine]:
    """Return all remaining lines."""
    lines: list[LogLine] = []
    while True:
        chunk = await log.read()
        lines += chunk.lines
        if chunk.is_end:
            return lines
        if not chunk.lines:
            await log.more()


async def next_lines(log: ContainerLog, count: int) -> list[str]:
    """Wait for the next `count` lines and return them."""
    lines: list[str] = []
    while len(lines) < count:
        chunk = await log.read()
        lines += [line.text.decode() for line in chunk.lines]
        assert not chunk.is_end, lines
        if not chunk.lines:
            await log.more()
    return lines


@contextlib.asynccontextmanager
async def open_harness(engine: Dockerd) -> AsyncIterator[Harness]:
    harness = Harness(engine, DockerApi(new_env(), engine.url))
    try:
        async with asyncio.timeout(DEADLINE_S):
            yield harness
    finally:
        await harness.api.close()
        for container in harness.containers:
            engine.call("DELETE", f"/containers/{container}?force=1&v=1")


def run_with_harness(engine: Dockerd, body: Callable[[Harness], Coroutine[Any, Any, None]]) -> None:
    async def run() -> None:
        async with open_harness(engine) as harness:
            await body(harness)

    asyncio.run(run())


# Podman can only read logs from the json-file driver.
DRIVERS = ["json-file"] if podman.IS_ENABLED else ["json-file", "local"]


@pytest.mark.parametrize("driver", DRIVERS)
def test_lines_have_streams_and_timestamps(engine: Dockerd, driver: str) -> None:
    async def body(harness: Harness) -> None:
        before = time.time_ns()
        script = "echo one; sleep 0.1; echo two >&2; sleep 0.1; printf three"
        container = harness.run_to_completion("sh", "-c", script, driver=driver)
        for query in (ALL, FOLLOW):
            log = await harness.log(container, query)
            lines = await read_to_end(log)
            assert [(line.stream, line.text) for line in lines] == [
                (LogStream.STDOUT, b"one"),
                (LogStream.STDERR, b"two"),
                (LogStream.STDOUT, b"three"),
            ]
            times = [line.time_ns for line in lines]
            assert before < times[0] < times[1] < times[2] < time.time_ns()
            assert (await log.read()).is_end
            log.close()

    run_with_harness(engine, body)


@pytest.mark.parametrize("driver", DRIVERS)
def test_tail_and_since(engine: Dockerd, driver: str) -> None:
    async def body(harness: Harness) -> None:
        script = "for n in $(seq 5); do echo $n; done; sleep 0.2; seq 6 10"
        container = harness.run_to_completion("sh", "-c", script, driver=driver)
        assert await harness.lines(container, ALL) == ONE_TO_TEN
        assert await harness.lines(container, LogQuery(tail=3)) == ["8", "9", "10"]
        assert await harness.lines(container, LogQuery(tail=0)) == []
        assert await harness.lines(container, LogQuery(tail=99)) == ONE_TO_TEN
        log = await harness.log(container, ALL)
        sixth_ns = (await read_to_end(log))[5].time_ns
        since = sixth_ns - 100_000_000
        assert await harness.lines(container, LogQuery(since_ns=since)) == [
            "6",
            "7",
            "8",
            "9",
            "10",
        ]
        assert await harness.lines(container, LogQuery(since_ns=since, tail=2)) == ["9", "10"]
        assert await harness.lines(container, LogQuery(since_ns=since, tail=7)) == ONE_TO_TEN[5:]

    run_with_harness(engine, body)


@pytest.mark.parametrize("driver", DRIVERS)
def test_follow_returns_new_lines_until_container_exits(engine: Dockerd, driver: str) -> None:
    async def body(harness: Harness) -> None:
        script = "echo first; while read line; do echo got $line; done"
        container = harness.run("sh", "-c", script, driver=driver)
        log = await harness.log(container, FOLLOW)
        assert await next_lines(log, 1) == ["first"]
        assert (await log.read()).lines == ()
        waiting = asyncio.create_task(log.more())
        await asyncio.sleep(0.3)
        assert not waiting.done()
        # A wait can be canceled and repeated.
        waiting.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await waiting
        harness.engine.call("POST", f"/containers/{container}/kill?signal=KILL")
        assert await read_to_end(log) == []
        log.close()

    run_with_harness(engine, body)


def test_follow_returns_each_line_once_under_heavy_output(engine: Dockerd) -> None:
    async def body(harness: Harness) -> None:
        script = "seq 1 20000; seq 20001 40000 >&2; sleep 0.2; seq 40001 60000"
        container = harness.run("sh", "-c", script)
        log = await harness.log(container, FOLLOW)
        numbers = [int(line.text) for line in await read_to_end(log)]
        assert sorted(numbers) == list(range(1, 60001))
        log.close()

    run_with_harness(engine, body)


def test_a_reader_resumes_at_a_position(engine: Dockerd) -> None:
    async def body(harness: Harness) -> None:
        container = harness.run_to_completion("sh", "-c", "seq 1 700; seq 701 1000 >&2; echo end")
        all_lines = await harness.lines(container, ALL)
        lines: list[str] = []
        position = ""
        while True:
            log = await harness.log(container, LogQuery(position=position))
            chunk = await log.read()
            log.close()
            if chunk.is_end:
                break
            lines += [line.text.decode() for line in chunk.lines]
            position = chunk.position
        assert lines == all_lines
        # `tail` and `since` are ignored when resuming from a position.
        resumed = LogQuery(position=position, tail=5, since_ns=0)
        assert await harness.lines(container, resumed) == []

    run_with_harness(engine, body)


@pytest.mark.parametrize("query", [FOLLOW, LogQuery(tail=2, follow=True)])
def test_position_is_available_before_first_read(engine: Dockerd, query: LogQuery) -> None:
    async def body(harness: Harness) -> None:
        container = harness.run_to_completion("seq", "10")
        log = await harness.log(container, query)
        position = log.position
        log.close()
        expected = ONE_TO_TEN[-2:] if query.tail else ONE_TO_TEN
        assert await harness.lines(container, LogQuery(position=position)) == expected

    run_with_harness(engine, body)


def test_follow_with_tail_continues_with_new_lines(engine: Dockerd) -> None:
    async def body(harness: Harness) -> None:
        container = harness.run(
            "sh", "-c", "seq 10; while test ! -e /go; do sleep 0.1; done; echo x"
        )
        await eventually(lambda: "10" in harness.engine.get(tail_of(container)))
        log = await harness.log(container, LogQuery(tail=2, follow=True))
        assert await next_lines(log, 2) == ["9", "10"]
        pid = harness.engine.inspect(container)["State"]["Pid"]
        Path(f"/proc/{pid}/root/go").touch()
        assert [line.text for line in await read_to_end(log)] == [b"x"]
        log.close()

    run_with_harness(engine, body)


def test_a_reader_of_an_empty_log_gets_its_first_lines(engine: Dockerd) -> None:
    async def body(harness: Harness) -> None:
        container = harness.create("sh", "-c", "echo hello")
        log = await harness.log(container, FOLLOW)
        position = log.position
        assert (await log.read()).lines == ()
        harness.engine.call("POST", f"/containers/{container}/start")
        assert await next_lines(log, 1) == ["hello"]
        log.close()
        assert await harness.lines(container, LogQuery(position=position)) == ["hello"]

    run_with_harness(engine, body)


@pytest.mark.parametrize("driver", DRIVERS)
# Podman inserts timestamps in the middle of long lines from a TTY.
@pytest.mark.parametrize("tty", [False] if podman.IS_ENABLED else [False, True])
def test_long_lines_are_split_into_chunks(engine: Dockerd, driver: str, *, tty: bool) -> None:
    size = 2 * PIECE_BYTES + 1000

    async def body(harness: Harness) -> None:
        script = f"echo a; head -c {size} /dev/zero | tr '\\0' x; echo; echo b"
        container = harness.run_to_completion("sh", "-c", script, driver=driver, tty=tty)
        lines = await harness.lines(container, ALL)
        assert lines[0] == "a"
        assert lines[-1] == "b"
        assert "".join(lines[1:-1]) == "x" * size
        assert max(map(len, lines)) <= PIECE_BYTES

    run_with_harness(engine, body)


def test_tty_output_is_stdout_without_carriage_returns(engine: Dockerd) -> None:
    async def body(harness: Harness) -> None:
        container = harness.run_to_completion("sh", "-c", "echo one; echo two >&2; echo", tty=True)
        log = await harness.log(container, ALL)
        lines = [(line.stream, line.text) for line in await read_to_end(log)]
        assert lines == [(LogStream.STDOUT, text) for text in (b"one", b"two", b"")]

    run_with_harness(engine, body)


def test_rotated_logs_are_read_from_oldest_retained_line(engine: Dockerd) -> None:
    async def body(harness: Harness) -> None:
        options = {"max-size": "20k", "max-file": "2"}
        container = harness.run("sh", "-c", "seq 1 5000; read x", options=options)
        log = await harness.log(container, FOLLOW)
        await eventually(lambda: "5000" in harness.engine.get(tail_of(container)))
        await log.read()
        position = log.position
        log.close()
        lines = await harness.lines(container, ALL)
        assert lines == [str(n) for n in range(int(lines[0]), 5001)]
        # A reader whose position was rotated away continues with the oldest lines.
        old = LogQuery(position=f"{int(position.split('.')[0]) - 10**10}.1")
        assert await harness.lines(container, old) == lines

    run_with_harness(engine, body)


def tail_of(container: str) -> str:
    return f"/containers/{container}/logs?stdout=1&tail=1"


def test_driver_without_local_logs_is_rejected(engine: Dockerd) -> None:
    async def body(harness: Harness) -> None:
        container = harness.run_to_completion("echo", "hello", driver="none")
        with pytest.raises(Rejected, match="log driver 'none' does not store logs on the node"):
            await harness.log(container, ALL)

    run_with_harness(engine, body)


@pytest.mark.skipif(podman.IS_ENABLED, reason="Podman accepts an invalid `env-regex`")
def test_error_does_not_quote_a_logging_option(engine: Dockerd) -> None:
    async def body(harness: Harness) -> None:
        container = harness.create("true", options={"env-regex": "(canary"})
        with pytest.raises(Retryable, match="failed to read logs") as caught:
            await harness.log(container, ALL)
        assert "canary" in reveal(error_text(caught.value))
        assert "canary" not in str(caught.value)

    run_with_harness(engine, body)


def test_log_of_removed_container_ends_and_cannot_be_reopened(engine: Dockerd) -> None:
    async def body(harness: Harness) -> None:
        container = harness.run_to_completion("echo", "hello")
        log = await harness.log(container, FOLLOW)
        engine.call("DELETE", f"/containers/{harness.containers.pop()}")
        with pytest.raises(Rejected, match="the container no longer exists"):
            await harness.log(container, ALL)
        assert [line.text for line in await read_to_end(log)] in ([b"hello"], [])
        log.close()

    run_with_harness(engine, body)


@pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason())
def test_follow_survives_engine_crash() -> None:
    daemon = Dockerd()

    async def body(harness: Harness) -> None:
        script = "n=0; while true; do n=$((n+1)); echo $n; sleep 0.02; done"
        container = harness.run("sh", "-c", script)
        log = await harness.log(container, FOLLOW)
        lines = await next_lines(log, 10)
        daemon.kill(signal.SIGKILL)
        waiting = asyncio.create_task(next_lines(log, 200))
        await asyncio.to_thread(daemon.start)
        lines += await waiting
        assert lines == [str(number) for number in range(1, len(lines) + 1)]
        log.close()

    try:
        daemon.start()
        daemon.make_image(BUSYBOX, busybox_files(), 'CMD ["sh"]', "ENV PATH=/bin")
        run_with_harness(daemon, body)
    finally:
        daemon.remove()

"""Tests for encoding task logs in Docker's stream format."""

from __future__ import annotations

from skep.domain.base import TaskId
from skep.domain.messages.logs import LogEvent, LogLine, LogStream
from skep.manager.api.dockerapi.core.frames import LogFormat, frame, log_chunk
from tests.unit.manager.api.dockerapi.core.cluster import SmallCluster

LINES = (
    LogLine(time_ns=1_500_000_000, stream=LogStream.STDOUT, text=b"hello"),
    LogLine(time_ns=2_000_000_000, stream=LogStream.STDERR, text=b"oh"),
)
EVENT = LogEvent(task_id=TaskId("t1"), lines=LINES)


def chunk(event: LogEvent = EVENT, log_format: LogFormat | None = None) -> bytes:
    return log_chunk(SmallCluster().tables, event, log_format or LogFormat())


def test_frames() -> None:
    assert frame(b"x" * 300) == b"\x01\0\0\0\0\0\x01\x2c" + b"x" * 300
    assert chunk() == frame(b"hello\n") + frame(b"oh\n", is_error=True)
    assert chunk(log_format=LogFormat(is_raw=True)) == b"hello\noh\n"
    only = LogFormat(streams=frozenset((LogStream.STDERR,)))
    assert chunk(log_format=only) == frame(b"oh\n", is_error=True)
    assert chunk(log_format=LogFormat(until_ns=1_500_000_000)) == frame(b"hello\n")


def test_timestamps_and_details() -> None:
    data = chunk(log_format=LogFormat(timestamps=True, details=True, is_raw=True))
    first = data.splitlines()[0].decode()
    service_id = SmallCluster().service().id
    assert first == (
        "1970-01-01T00:00:01.500000000Z com.docker.swarm.node.id=n1,"
        f"com.docker.swarm.service.id={service_id},com.docker.swarm.task.id=t1 hello"
    )


def test_lines_of_deleted_tasks_are_omitted_with_details() -> None:
    event = LogEvent(task_id=TaskId("gone"), lines=LINES)
    assert chunk(event, LogFormat(details=True)) == b""
    assert chunk(event)


def test_problem_is_written_to_stderr() -> None:
    event = LogEvent(task_id=TaskId("t1"), problem="node n1 doesn't answer")
    assert chunk(event) == frame(b"skep: node n1 doesn't answer\n", is_error=True)
    with_time = chunk(event, LogFormat(timestamps=True, is_raw=True))
    assert with_time.endswith(b"Z skep: node n1 doesn't answer\n")
    assert chunk(event, LogFormat(streams=frozenset((LogStream.STDOUT,)))) == b""

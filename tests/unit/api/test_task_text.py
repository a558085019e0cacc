"""Task text on the wire: it is bounded from workers, and a plain string for other languages."""

from __future__ import annotations

import asyncio
import json

import pytest

from skep.api import budgets, codec, protobuf_convert
from skep.domain.base import replace
from skep.domain.messages.control import ListTasksResponse
from skep.domain.messages.execution import ExecOutput, ExecWorkerMessage
from skep.domain.rows.objects import Task, TaskStatus
from skep.domain.tasktext import quote, reveal
from skep.rpc import jsoncalls, protobuf_codec
from tests.support.domain import minimal_instance

METHOD = "skep.v1.Control/ListTasks"


async def pause() -> None:
    pass


@pytest.mark.parametrize("size", [1, 2 * protobuf_codec.PART_BYTES])
def test_protobuf_and_json_responses_contain_the_whole_message(size: int) -> None:
    task = minimal_instance(Task)
    assert isinstance(task, Task)
    task = replace(task, status=TaskStatus(error="unhealthy: " + quote("x" * size)))
    data, expected = codec.encode(ListTasksResponse(tasks=(task,))), "unhealthy: " + "x" * size

    converted = asyncio.run(protobuf_codec.encode_response(METHOD, data, pause))
    assert protobuf_convert.decode(ListTasksResponse, converted).tasks[0].status.error == expected
    document = json.loads(asyncio.run(jsoncalls.encode_response(METHOD, data, pause)))
    assert document["tasks"][0]["status"]["error"] == expected


@pytest.mark.parametrize(
    ("content", "summary"), [("x" * 9000, "y"), ("x", "y" * 9000)], ids=["content", "summary"]
)
def test_both_forms_are_truncated_to_the_budget_of_their_field(content: str, summary: str) -> None:
    message = ExecWorkerMessage(output=ExecOutput(problem=quote(content, summary)))
    output = codec.decode(ExecWorkerMessage, codec.encode(message)).output
    limit = budgets.TEXT.length
    assert output is not None
    assert (reveal(output.problem), str(output.problem)) == (content[:limit], summary[:limit])

"""Responses are bounded before they are built, in every API and across a user's calls."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from pathlib import Path

import pytest

from skep.api import codec
from skep.domain.base import ConfigId
from skep.domain.identity import current_caller
from skep.domain.messages.files import ListConfigsRequest, ListConfigsResponse
from skep.domain.rows.objects import Config
from skep.domain.rows.users import UserRole
from skep.domain.spec.storage import ConfigSpec
from skep.errors import CallError, Code
from skep.identity.adapters.credentials import Credentials
from skep.identity.certificates import read_caller
from skep.manager.api import responses
from skep.manager.api.dockerapi import lists
from skep.manager.api.dockerapi.messages import Request, Response
from skep.manager.api.webui.client import connect
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.identity import meter
from skep.manager.orchestration.identity import responses as bounds
from skep.rpc import protobuf_codec
from skep.runtime.env import CONCURRENT_RESPONSES
from tests.unit.manager.server import protobuf_client
from tests.unit.manager.server.stage import Stage

LIST = "skep.v1.Control/ListConfigs"
NAMES = [f"c{number}" for number in range(10)]


def create_configs(*names: str) -> Callable[[Transaction], None]:
    """Return a transaction that creates configs that take about 1 KB each in a list."""

    def create(tx: Transaction) -> None:
        for name in names:
            spec = ConfigSpec(name=name, data=b"x", labels=(("filler", "x" * 1000),))
            tx.create(Config(id=ConfigId(name), name=name, spec=spec))

    return create


async def set_up(stage: Stage) -> Credentials:
    await stage.node.store.update(create_configs(*NAMES))
    return await stage.user("vera", UserRole.VIEWER)


def list_names(response: ListConfigsResponse) -> list[str]:
    return [view.config.name for view in response.configs]


@pytest.mark.slow
def test_pages_show_one_version_and_belong_to_their_caller(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(responses, "PAGE_BYTES", 8000)

    async def test(stage: Stage) -> None:
        vera = await set_up(stage)
        data = await stage.call(vera, LIST, ListConfigsRequest(paginate=True))
        first = codec.decode(ListConfigsResponse, data)
        assert len(data) < 8100
        await stage.node.store.update(create_configs("a"))
        request = ListConfigsRequest(paginate=True, page_token=first.next_page_token)
        assert "ABORTED" in await stage.try_call(stage.admin, LIST, request)
        last = codec.decode(ListConfigsResponse, await stage.call(vera, LIST, request))
        assert (list_names(first) + list_names(last), last.next_page_token) == (NAMES, "")
        assert "INVALID" in await stage.try_call(vera, LIST, ListConfigsRequest(page_token="x"))

    protobuf_client.run(tmp_path, test)


def test_the_client_combines_pages_and_starts_over_if_a_cursor_is_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(responses, "PAGE_BYTES", 1)
    limits = iter((0,))
    retain = responses.Responses._retain_cursor

    def lose_first(self: responses.Responses, cursor: responses._Cursor) -> str:
        monkeypatch.setattr(responses, "CURSORS_LIMIT", next(limits, 1))
        return retain(self, cursor)

    monkeypatch.setattr(responses.Responses, "_retain_cursor", lose_first)

    async def test(stage: Stage) -> None:
        caller = read_caller((await set_up(stage)).tls_material.chain)
        context = stage.node.web_ui_context(stage.admin.identity)
        async with connect(context.env, context.service, caller) as cluster:
            assert [view.config.name for view in await cluster.configs.list()] == NAMES

    protobuf_client.run(tmp_path, test)


def test_a_response_that_is_too_large_is_one_error_that_clients_do_not_retry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(stage: Stage) -> None:
        vera = await set_up(stage)
        monkeypatch.setattr(bounds, "RESPONSE_LIMIT_BYTES", 5000)
        error = await stage.try_call(vera, LIST, ListConfigsRequest())
        assert error.startswith("FAILED_PRECONDITION: the ListConfigs response exceeds")
        monkeypatch.setattr(responses, "RESPONSE_LIMIT_BYTES", 5000)
        assert "set 'paginate'" in await stage.try_call(vera, LIST, ListConfigsRequest())

    protobuf_client.run(tmp_path, test)


@pytest.mark.slow
def test_a_large_response_is_converted_to_protobuf_in_parts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(protobuf_codec, "PART_BYTES", 3000)

    async def test(stage: Stage) -> None:
        vera, pauses = await set_up(stage), list[None]()
        data = await stage.call(vera, LIST, ListConfigsRequest())
        async with protobuf_client.channel(stage, vera) as channel:
            response = await protobuf_client.call(channel, LIST, ListConfigsRequest())
        assert response.configs == codec.decode(ListConfigsResponse, data).configs
        assert response.version

        async def pause() -> None:
            pauses.append(None)

        await protobuf_codec.encode_response(LIST, data, pause)
        assert len(pauses) == 3

    protobuf_client.run(tmp_path, test)


def test_docker_lists_are_streamed_and_a_user_has_only_a_few_in_progress(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lists, "CHUNK_BYTES", 2000)
    # On a busy machine, the user's share of time would otherwise be the first limit to apply.
    monkeypatch.setattr(meter.UserMeter, "_delay_s", lambda self, user: 0.0)

    async def get(stage: Stage, who: Credentials) -> Response:
        current_caller.set(read_caller(who.tls_material.chain))
        response = await stage.node.gateway.serve(Request("GET", "/configs"))
        assert isinstance(response, Response)
        return response

    async def read_names(response: Response) -> list[str]:
        assert response.chunks is not None
        assert len(response.body) < 4000
        body = response.body + b"".join([chunk async for chunk in response.chunks])
        return sorted(item["Spec"]["Name"] for item in json.loads(body))

    async def test(stage: Stage) -> None:
        vera, eve = await set_up(stage), await stage.user("eve", UserRole.VIEWER)
        unread = [await get(stage, vera) for _ in range(CONCURRENT_RESPONSES)]
        with monkeypatch.context() as patch:
            patch.setattr(meter, "WAIT_LIMIT_S", 0.01)
            assert b"too many Docker API lists" in (await get(stage, vera)).body
        assert await read_names(await get(stage, eve)) == NAMES
        for response in unread:
            assert await read_names(response) == NAMES
        assert await read_names(await get(stage, vera)) == NAMES

    protobuf_client.run(tmp_path, test)


def test_nothing_is_built_while_a_user_has_too_many_unread_frames(tmp_path: Path) -> None:
    async def test(stage: Stage) -> None:
        caller = read_caller((await set_up(stage)).tls_material.chain)
        service = stage.node.web_ui_context(stage.admin.identity).service
        assert isinstance(service.meter, meter.UserMeter)
        is_sending = asyncio.Event()

        class Stalled:
            peer, certificate = "", b""

            async def send(self, frame: bytes) -> None:
                is_sending.set()
                await asyncio.Event().wait()

            async def receive(self) -> bytes | None: ...

            async def close(self) -> None: ...

        current_caller.set(caller)
        frame = bytes(meter.UNSENT_LIMIT_BYTES)
        serve = service.meter.meter_stream("skep.v1.Control/Watch", lambda to: to.send(frame))
        stalled = asyncio.ensure_future(serve(Stalled()))
        await is_sending.wait()
        with pytest.raises(CallError, match="unread responses") as error:
            await service.calls[LIST](codec.encode(ListConfigsRequest()))
        assert error.value.code is Code.RESOURCE_EXHAUSTED
        stalled.cancel()
        await asyncio.wait((stalled,))
        assert await service.calls[LIST](codec.encode(ListConfigsRequest()))

    protobuf_client.run(tmp_path, test)

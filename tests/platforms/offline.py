"""The checks of a client on macOS or Windows that need no cluster.

Run this file with the Python that has Skep. It uses unittest, because that Python has only the
client's dependencies.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import io
import json
import os
import subprocess
import sys
import tarfile
import tempfile
import threading
import unittest
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import grpc

from skep import portability
from skep.cli import main
from skep.cli.commands import top
from skep.cli.parser import command_line, options
from skep.client.adapters import archives, stackfiles
from skep.domain import bundles
from skep.domain.base import replace
from skep.errors import Rejected
from skep.rpc.transport import GrpcTransport
from skep.runtime.env import Channel, Stream
from skep.stackfile import ParsedStack

IS_WINDOWS = sys.platform == "win32"
SKEP = (sys.executable, "-m", "skep.cli.main")


def list_handlers(parser: options.Parser) -> Iterator[tuple[str, str]]:
    """Yield each command, and the path of its handler."""
    if (run := parser.get_default("run")) is not None:
        yield parser.prog, run.__closure__[0].cell_contents
    for child in parser.commands().values():
        yield from list_handlers(child)


def create_tar(*names: str) -> io.BytesIO:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        root = tarfile.TarInfo("out")
        root.type, root.mode = tarfile.DIRTYPE, 0o755
        tar.addfile(root)
        for name in names:
            tar.addfile(tarfile.TarInfo(f"out/{name}"))
    archive.seek(0)
    return archive


class Offline(unittest.TestCase):
    def setUp(self) -> None:
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory())).resolve()
        self.enterContext(contextlib.chdir(self.directory))
        variables = {"SKEP_CONFIG": str(self.directory / "config/config.json")}
        self.enterContext(mock.patch.dict(os.environ, variables))

    def read(self, service: dict[str, Any], **sections: object) -> ParsedStack:
        document = {"services": {"web": {"image": "nginx", **service}}, **sections}
        Path("compose.yaml").write_text(json.dumps(document))
        sources = stackfiles.Sources(["compose.yaml"], "shop")
        files, reading = stackfiles.load(sources, lambda _: None)
        return stackfiles.read(files, replace(reading, can_build=True), sources)

    def test_every_command_loads_or_requires_a_linux_node(self) -> None:
        handlers = dict(list_handlers(command_line.build()))
        assert len(handlers) > 100
        for command, path in handlers.items():
            module, _, function = path.partition(".")
            with self.subTest(command):
                if path not in options.NODE_COMMANDS:
                    getattr(importlib.import_module(f"skep.cli.commands.{module}"), function)

    def test_node_commands_fail_before_they_do_anything(self) -> None:
        for command in ("init", "join TOKEN 192.0.2.1", "leave", "local up", "cluster force-new"):
            with self.subTest(command), contextlib.redirect_stderr(io.StringIO()) as errors:
                assert main.main(command.split()) == 2
                assert "requires a Linux node" in errors.getvalue(), errors.getvalue()

    def test_no_cluster_is_selected(self) -> None:
        result = subprocess.run((*SKEP, "ps"), capture_output=True, check=False)
        assert b"skep init USER@HOST" in result.stderr, result.stderr
        assert b"skep local" not in result.stderr

    def test_output_is_utf8_with_lf(self) -> None:
        command = (*SKEP, "config", "-f", "żółw ✓")
        output = subprocess.run(command, capture_output=True, check=False).stderr
        assert "żółw ✓".encode() in output, output
        assert b"\r" not in output

    def test_closed_pipe_is_not_an_error(self) -> None:
        reader, writer = os.pipe()
        os.close(reader)
        with open(writer, "wb") as pipe:
            command = (*SKEP, "completion", "bash")
            result = subprocess.run(command, stdout=pipe, stderr=subprocess.PIPE, check=False)
        assert (result.returncode, result.stderr) == (0, b""), result

    def test_native_paths_in_stack_files(self) -> None:
        for name in ("a", "b", "c"):
            Path("conf", name).mkdir(parents=True)
            Path("conf", name, "run").write_bytes(b"#!/bin/sh\n\x1a\r\n")
            Path("conf", name, "run").chmod(0o755)
        Path("conf/web.env").write_bytes(b"A=1\r\nB=2\r\n")
        sources = ("./conf/a", os.path.join(".", "conf", "b"), os.path.join("${PWD}", "conf", "c"))
        os.environ["PWD"] = str(self.directory)
        stack = self.read(
            {
                "volumes": [f"{source}:/{source[-1]}:ro" for source in sources],
                "env_file": str(self.directory / "conf/web.env"),
                "build": os.path.join("conf", "a"),
            }
        )
        assert [local.path for local in stack.spec.local_paths] == ["conf/a", "conf/b", "conf/c"]
        for local in stack.spec.local_paths:
            _, file = bundles.unpack(local.bundle)
            assert (file.path, file.mode, file.data) == (b"run", 0o100755, b"#!/bin/sh\n\x1a\r\n")
        assert dict(stack.spec.services[0].task.run.env) == {"A": "1", "B": "2"}
        assert stack.builds[0].options["context"] == str(self.directory / "conf/a")

    def test_secret_command_runs_in_the_project(self) -> None:
        Path("token").write_bytes(b"hunter2\r\n")
        secret = {"x-command": "type token" if IS_WINDOWS else "cat token"}
        stack = self.read({"secrets": ["token"]}, secrets={"token": secret})
        assert stack.secrets[0].data == b"hunter2"

    def test_contexts_are_saved_while_another_command_reads_them(self) -> None:
        create = ("context", "create", "--managers-address", "192.0.2.1:7410")
        assert main.main([*create, "first"]) == 0
        with open(os.environ["SKEP_CONFIG"], "rb") as reader:
            threading.Timer(0.3, reader.close).start()
            assert main.main([*create, "second"]) == 0
        assert b"second" in Path(os.environ["SKEP_CONFIG"]).read_bytes()

    def test_pipes_are_binary(self) -> None:
        data, (reader, writer) = bytes(range(256)) * 1000, os.pipe()
        if not IS_WINDOWS:
            os.set_blocking(reader, False)  # A parent process may leave stdin like this.

        async def write() -> None:
            await portability.open_output(writer)(data)
            os.close(writer)

        async def transfer() -> bytes:
            writing = asyncio.create_task(write())
            chunks = [chunk async for chunk in portability.read_chunks(reader, 4096)]
            await writing
            return b"".join(chunks)

        assert asyncio.run(transfer()) == data
        os.close(reader)

    def test_closing_a_loop_leaves_the_streams_of_other_loops_working(self) -> None:
        def echo(frames: Iterator[bytes], _: object) -> Iterator[bytes]:
            yield from frames

        methods: dict[str, Any] = {"Echo": grpc.stream_stream_rpc_method_handler(echo)}
        handlers = [grpc.method_handlers_generic_handler("grpc.Test", methods)]
        server = grpc.server(self.enterContext(ThreadPoolExecutor(2)), handlers)
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        self.addCleanup(server.stop, None)

        async def exchange(stream: Stream) -> Stream:
            async with asyncio.timeout(30):
                await stream.send(b"hello")
                assert await stream.receive() == b"hello"
            return stream

        async def connect() -> Stream:
            channel = GrpcTransport().channel(address)
            channels.append(channel)
            return await exchange(await channel.open("grpc.Test/Echo", deadline_s=30))

        async def run() -> None:
            remaining = await connect()
            # Closing it only now ensures that the stream's last event follows the end of its loop.
            await (await asyncio.to_thread(asyncio.run, connect())).close()
            for _ in range(100):
                await exchange(remaining)
            await remaining.close()

        channels: list[Channel] = []
        asyncio.run(run())

    def test_dashboard_stops_even_if_the_cluster_changes_at_that_moment(self) -> None:
        async def run() -> None:
            model = top._DashboardModel(mock.AsyncMock(), "", "")
            drawn = asyncio.Semaphore(0)
            with mock.patch.object(model, "refresh"):
                painting = asyncio.create_task(model.paint(drawn.release))
                for _ in range(2):  # It draws before and after its first refresh.
                    await drawn.acquire()
                model._changed.set()
                asyncio.get_running_loop().call_soon(painting.cancel)
                await asyncio.wait([painting], timeout=10)
                assert painting.cancelled()

        asyncio.run(run())

    @unittest.skipUnless(IS_WINDOWS, "requires Windows")
    def test_variables_match_in_any_case(self) -> None:
        os.environ["Skep_Color"] = "red"  # noqa: SIM112
        stack = self.read({"environment": ["A=${skep_color}", "Skep_Color"]})
        assert dict(stack.spec.services[0].task.run.env) == {"A": "red", "Skep_Color": "red"}

    @unittest.skipUnless(IS_WINDOWS, "requires Windows")
    def test_drive_outside_the_project_is_rejected(self) -> None:
        with self.assertRaisesRegex(Rejected, "is a Windows path"):  # noqa: PT027
            self.read({"volumes": ["Q:\\data:/data"]})

    @unittest.skipUnless(IS_WINDOWS, "requires Windows")
    def test_task_cannot_name_a_file_outside_the_destination(self) -> None:
        for name in ("..\\escaped", "C:escaped", "file:stream", "NUL", "con.txt", ".. "):
            with self.subTest(name), self.assertRaisesRegex(OSError, "does not allow"):  # noqa: PT027
                archives.extract_archive(create_tar(name), ".", "out", keep_owners=False)
        assert [path.name for path in self.directory.rglob("*")] == ["out"]


if __name__ == "__main__":
    unittest.main()

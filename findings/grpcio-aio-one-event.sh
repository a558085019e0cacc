#!/usr/bin/env bash
# grpc.aio delivers only one event per iteration to a busy event loop after a backlog of a few hundred events builds up.
#
# Versions: grpcio 1.83.2 and 1.86.1 from PyPI, on Linux.
#
# An event is a received or sent message. gRPC's thread queues the event, and wakes the loop by writing a byte to a
# socket. In each iteration, the loop handles all queued events but reads only one byte. After 278 unread bytes, the
# socket buffer is full, and the thread blocks in write() until the loop reads a byte. From then on, each iteration
# handles one event. In a process with 10 ms iterations, 100 clients waited two seconds for responses, although they
# added almost no CPU load. An idle loop catches up, which hides the problem.
#
# This script installs both versions in temporary directories. It exchanges messages on 50 open streams while other work
# takes 2 ms per iteration. It fails unless the output is:
#
#   grpcio 1.83.2  more than 50 turns for 50 messages: False, for the next 50: True, if all bytes are read: False
#   grpcio 1.86.1  more than 50 turns for 50 messages: False, for the next 50: True, if all bytes are read: False
set -euo pipefail

# grpcio 1.83.2 has no wheel for Python 3.15.
python=/usr/bin/python3

expected=$(sed -n 's/^#   //p' "$0")
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cat > "$folder/events.py" <<'PYTHON'
import array
import asyncio
import fcntl
import sys
import termios
import time

import grpc

TURN_S, STREAMS = 0.002, 50
turns = 0


async def echo(requests, context):
    async for request in requests:
        yield request


def work(loop):
    """Simulate other work in each event loop iteration."""
    global turns
    turns += 1
    until = time.perf_counter() + TURN_S
    while time.perf_counter() < until:
        pass
    loop.call_soon(work, loop)


def read_all_bytes(loop):
    """Drain all but one byte before gRPC's reader runs. Events are queued before their bytes are
    written, so no event is missed."""
    add_reader = loop.add_reader

    def add(socket, handle):
        def emptied():
            waiting = array.array("i", [0])
            fcntl.ioctl(socket.fileno(), termios.FIONREAD, waiting)
            if waiting[0] > 1:
                socket.recv(waiting[0] - 1)
            handle()

        add_reader(socket, emptied)

    loop.add_reader = add


async def exchange(stream):
    await stream.write(b"hello")
    await stream.read()


async def needs_many_turns(streams):
    before = turns
    await asyncio.gather(*map(exchange, streams))
    return turns - before > STREAMS


async def main():
    loop = asyncio.get_running_loop()
    if "--all-bytes" in sys.argv:
        read_all_bytes(loop)
    server = grpc.aio.server()
    methods = {"Echo": grpc.stream_stream_rpc_method_handler(echo)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Service", methods)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        streams = [channel.stream_stream("/Service/Echo")() for _ in range(STREAMS)]
        await asyncio.gather(*map(exchange, streams))
        await asyncio.sleep(0.5)
        work(loop)
        first, second = [await needs_many_turns(streams) for _ in range(2)]
    if "--all-bytes" in sys.argv:
        print(f", if all bytes are read: {second}")
    else:
        text = f"more than {STREAMS} turns for {STREAMS} messages: {first}"
        print(f"grpcio {grpc.__version__}  {text}, for the next {STREAMS}: {second}", end="")


asyncio.run(main())
PYTHON
seen=$(
    for version in 1.83.2 1.86.1; do
        python3 -m pip --python "$python" install --only-binary :all: --quiet --disable-pip-version-check \
            --root-user-action ignore --target "$folder/$version" "grpcio==$version"
        PYTHONPATH="$folder/$version" "$python" "$folder/events.py"
        PYTHONPATH="$folder/$version" "$python" "$folder/events.py" --all-bytes
    done
)
echo "$seen"
[[ $seen == "$expected" ]] || { echo "The behavior has changed. Expected:" "$expected" >&2; exit 1; }

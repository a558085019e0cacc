#!/usr/bin/env bash
# In grpc.aio, a client that writes to a finished stream loses the server's response and status.
#
# Versions: grpcio 1.83.2 and 1.86.1 from PyPI, on Linux.
#
# A server can finish a stream, with a result or an error, before the client has sent everything. The client cannot know
# this, and keeps writing. The write fails, and grpc.aio sets the call's status to INTERNAL. Messages that were already
# received become unreadable, and the server's status is lost, so a success looks like a failure. The blocking client in
# the same package receives both. Reported as grpc/grpc#36066.
#
# This script installs both versions in temporary directories. The server responds once and finishes with OK while its
# clients keep sending. It fails unless the output is:
#
#   grpcio 1.83.2  blocking: [b'done'] OK  aio: [] INTERNAL, Internal error from Core
#   grpcio 1.86.1  blocking: [b'done'] OK  aio: [] INTERNAL, Internal error from Core
set -euo pipefail

# grpcio 1.83.2 has no wheel for Python 3.15.
python=/usr/bin/python3

expected=$(sed -n 's/^#   //p' "$0")
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cat > "$folder/late.py" <<'PYTHON'
import asyncio
import contextlib
import itertools

import grpc

METHOD = "/Service/Take"


async def take(requests, context):
    await context.read()
    await context.write(b"done")


def blocking(address):
    with grpc.insecure_channel(address) as channel:
        call = channel.stream_stream(METHOD)(itertools.repeat(b"part"))
        return f"{list(call)} {call.code().name}"


async def aio(address):
    async with grpc.aio.insecure_channel(address) as channel:
        call, answers = channel.stream_stream(METHOD)(), []
        with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            while True:
                await call.write(b"part")
        with contextlib.suppress(grpc.aio.AioRpcError):
            while (answer := await call.read()) is not grpc.aio.EOF:
                answers.append(answer)
        return f"{answers} {(await call.code()).name}, {await call.details()}"


async def main():
    server = grpc.aio.server()
    methods = {"Take": grpc.stream_stream_rpc_method_handler(take)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Service", methods)])
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    first, second = await asyncio.to_thread(blocking, address), await aio(address)
    print(f"grpcio {grpc.__version__}  blocking: {first}  aio: {second}")
    await server.stop(None)


asyncio.run(main())
PYTHON
seen=$(
    for version in 1.83.2 1.86.1; do
        python3 -m pip --python "$python" install --only-binary :all: --quiet --disable-pip-version-check \
            --root-user-action ignore --target "$folder/$version" "grpcio==$version"
        PYTHONPATH="$folder/$version" "$python" "$folder/late.py"
    done
)
echo "$seen"
[[ $seen == "$expected" ]] || { echo "The behavior has changed. Expected:" "$expected" >&2; exit 1; }

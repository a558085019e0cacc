#!/usr/bin/env bash
# With grpc.aio in two threads, a call that ends after its event loop has closed is reported as an error of the other loop.
#
# Version: grpcio 1.83.2 from PyPI, on Linux.
#
# All event loops of a process share one completion queue. Whichever loop reads an event passes it to the loop that
# started the call. `await channel.close()` cancels the calls, but does not wait for their last events. If the loop
# closes before those arrive, an unrelated loop logs a traceback. Its own calls are not affected.
#
# This script installs grpcio in a temporary directory. One thread keeps a channel open, while another repeatedly reads
# from a stream, closes its channel and ends its loop. It fails unless the output is:
#
#   the remaining loop reported: RuntimeError('Event loop is closed')
#   its next call returned: b'hello'
set -euo pipefail

# grpcio 1.83.2 has no wheel for Python 3.15.
python=/usr/bin/python3

expected=$(sed -n 's/^#   //p' "$0")
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m pip --python "$python" install --only-binary :all: --quiet --disable-pip-version-check \
    --root-user-action ignore --target "$folder" grpcio==1.83.2
cat > "$folder/loops.py" <<'PYTHON'
import asyncio

import grpc


async def greet(request, context):
    yield b"hello"
    await asyncio.Event().wait()


async def read_once(address):
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: None)
    async with grpc.aio.insecure_channel(address) as channel:
        await channel.unary_stream("/Service/Greet")(b"").read()


async def main():
    errors = []

    def record(loop, context):
        # Each event also wakes the loops that find nothing to read.
        if not isinstance(context["exception"], BlockingIOError):
            errors.append(context["exception"])

    asyncio.get_running_loop().set_exception_handler(record)
    server = grpc.aio.server()
    methods = {"Greet": grpc.unary_stream_rpc_method_handler(greet)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Service", methods)])
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    async with grpc.aio.insecure_channel(address) as channel:
        for _ in range(1000):
            await asyncio.to_thread(asyncio.run, read_once(address))
            if errors:
                print(f"the remaining loop reported: {errors[0]!r}")
                break
        print(f"its next call returned: {await channel.unary_stream('/Service/Greet')(b'').read()}")
    await server.stop(None)


asyncio.run(main())
PYTHON
seen=$("$python" "$folder/loops.py")
echo "$seen"
[[ $seen == "$expected" ]] || { echo "The behavior has changed. Expected:" "$expected" >&2; exit 1; }

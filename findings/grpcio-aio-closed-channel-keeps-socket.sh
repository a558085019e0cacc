#!/usr/bin/env bash
# In grpc.aio, the connection of a closed channel stays open until Python's cyclic garbage collector runs.
#
# Version: grpcio 1.83.2 from PyPI, on Linux.
#
# A call holds its connection until it is freed, even after it is canceled and `await channel.close()` has returned.
# The channel also registers a callback that makes each call refer to itself, so dropping the last reference does not
# free it. An idle process may not collect garbage for a long time.
#
# This script installs grpcio in a temporary directory, and counts the established connections to its server two seconds
# after each step. It fails unless the output is:
#
#   stream open: 1, channel closed: 1, references dropped: 1, collected: 0
set -euo pipefail

# grpcio 1.83.2 has no wheel for Python 3.15.
python=/usr/bin/python3

expected=$(sed -n 's/^#   //p' "$0")
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
python3 -m pip --python "$python" install --only-binary :all: --quiet --disable-pip-version-check \
    --root-user-action ignore --target "$directory" grpcio==1.83.2
seen=$(
    PYTHONPATH=$directory "$python" - <<'PYTHON'
import asyncio
import gc
import glob

import grpc


async def greet(requests, context):
    await context.write(b"hello")
    await asyncio.Event().wait()


async def count(port):
    await asyncio.sleep(2)
    rows = (line.split() for path in glob.glob("/proc/net/tcp*") for line in open(path))
    return sum(row[2].endswith(f":{port:04X}") and row[3] == "01" for row in rows)


async def main():
    gc.disable()
    server = grpc.aio.server()
    methods = {"Greet": grpc.stream_stream_rpc_method_handler(greet)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Service", methods)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    channel = grpc.aio.insecure_channel(f"127.0.0.1:{port}")
    call = channel.stream_stream("/Service/Greet")()
    await call.read()
    opened = await count(port)
    call.cancel()
    await channel.close()
    closed = await count(port)
    del call, channel
    dropped = await count(port)
    gc.collect()
    print(f"stream open: {opened}, channel closed: {closed}, references dropped: {dropped}, collected: {await count(port)}")
    await server.stop(None)


asyncio.run(main())
PYTHON
)
echo "$seen"
[[ $seen == "$expected" ]] || { echo "The behavior has changed. Expected:" "$expected" >&2; exit 1; }

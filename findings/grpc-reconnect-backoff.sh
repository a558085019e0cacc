#!/usr/bin/env bash
# A gRPC client that is configured to reconnect quickly cannot reach high-latency servers.
#
# Version: grpcio 1.86.1 from PyPI.
#
# The option grpc.min_reconnect_backoff_ms is documented as the minimum time between connection attempts, but it is also
# the timeout of each attempt. With a value of 500, the client never connects to a server that needs longer for the TCP,
# TLS and HTTP/2 handshakes, regardless of how often it retries. The default of 20 s hides the problem.
#
# This script installs grpcio in a temporary directory, and calls a server with a response delay of 0.7 s. It fails
# unless the output is:
#
#   min_reconnect_backoff_ms=500   UNAVAILABLE
#   min_reconnect_backoff_ms=5000  answered
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cat > "$folder/far.py" <<'PYTHON'
import asyncio
import os

import grpc

LATE_S = 0.7


async def answer(request, context):
    return b""


async def pass_on(reader, writer, late_s):
    while data := await reader.read(65536):
        asyncio.get_running_loop().call_later(late_s, writer.write, data)


async def main():
    server = grpc.aio.server()
    methods = {"Call": grpc.unary_unary_rpc_method_handler(answer)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Service", methods)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    passing = set()

    async def between(reader, writer):
        there, back = await asyncio.open_connection("127.0.0.1", port)
        both = asyncio.gather(pass_on(reader, back, 0), pass_on(there, writer, LATE_S))
        passing.add(both)

    relay = await asyncio.start_server(between, "127.0.0.1", 0)
    address = f"127.0.0.1:{relay.sockets[0].getsockname()[1]}"
    for least_ms in (500, 5000):
        options = [("grpc.initial_reconnect_backoff_ms", 100), ("grpc.min_reconnect_backoff_ms", least_ms)]
        async with grpc.aio.insecure_channel(address, options=options) as channel:
            try:
                await channel.unary_unary("/Service/Call")(b"", timeout=10)
                result = "answered"
            except grpc.aio.AioRpcError as error:
                result = error.code().name
        print(f"min_reconnect_backoff_ms={least_ms:<5} {result}", flush=True)


try:
    asyncio.run(asyncio.wait_for(main(), 60))
finally:
    # The relay might still have open connections.
    os._exit(0)
PYTHON
python3 -m pip install --quiet --disable-pip-version-check --target "$folder/packages" grpcio==1.86.1
output=$(PYTHONPATH=$folder/packages python3 "$folder/far.py" 2>/dev/null)
echo "$output"
[[ $output == "$expected" ]]

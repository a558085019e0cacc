#!/usr/bin/env bash
# Starting with grpcio 1.84, a busy asyncio gRPC server accepts a third as many calls.
#
# Versions: grpcio 1.83.2 and 1.86.1 from PyPI.
#
# grpc.aio accepts calls serially, and each call takes several event loop iterations. Version 1.84 added several more,
# which is not noticeable on an idle server. If other work makes each iteration take 10 ms, the accept rate drops from
# 65 to 18 calls per second. Clients retry the calls that time out, so the queue might never drain. Calls on open
# streams are not affected.
#
# This script installs both versions in temporary directories, and sends 50 concurrent calls. It fails unless the output
# is:
#
#   grpcio 1.83.2  at most 3 turns of the event loop for each call: True
#   grpcio 1.86.1  at most 3 turns of the event loop for each call: False
set -euo pipefail

# grpcio 1.83.2 has no wheel for Python 3.15.
python=/usr/bin/python3

expected=$(sed -n 's/^#   //p' "$0")
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cat > "$folder/calls.py" <<'PYTHON'
import asyncio
import time

import grpc

TURN_S, CALLS, MOST = 0.01, 50, 3
turns = 0


async def answer(request, context):
    return b""


def work(loop):
    """Simulate other server work in each event loop iteration."""
    global turns
    turns += 1
    until = time.perf_counter() + TURN_S
    while time.perf_counter() < until:
        pass
    loop.call_soon(work, loop)


async def main():
    server = grpc.aio.server()
    methods = {"Call": grpc.unary_unary_rpc_method_handler(answer)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Service", methods)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        call = channel.unary_unary("/Service/Call")
        await call(b"")
        work(asyncio.get_running_loop())
        before = turns
        await asyncio.gather(*(call(b"") for _ in range(CALLS)))
        is_quick = (turns - before) / CALLS <= MOST
        print(f"grpcio {grpc.__version__}  at most {MOST} turns of the event loop for each call: {is_quick}")


asyncio.run(main())
PYTHON
seen=$(
    for version in 1.83.2 1.86.1; do
        python3 -m pip --python "$python" install --only-binary :all: --quiet --disable-pip-version-check \
            --root-user-action ignore --target "$folder/$version" "grpcio==$version"
        PYTHONPATH="$folder/$version" "$python" "$folder/calls.py"
    done
)
echo "$seen"
[[ $seen == "$expected" ]] || { echo "The behavior has changed. Expected:" "$expected" >&2; exit 1; }

#!/usr/bin/env bash
# On recent versions of Python, Hypercorn's graceful timeout does not limit how long it waits for a request.
#
# Versions: Hypercorn 0.18.0 (PyPI), on Python 3.11.17 and 3.15.1 (conda-forge).
#
# When it stops, Hypercorn awaits asyncio's `Server.wait_closed()`, and only then starts the timeout. In Python 3.11, that
# call returns as soon as the server has stopped listening. In 3.15, it returns when the last connection has ended. An
# upgrade of the base image therefore changes whether a slow request is aborted or delays the exit.
#
# This script requires micromamba, and installs everything in a temporary directory. It stops a server that has a graceful
# timeout of 1 s, during a request that takes 4 s. It fails unless the output is:
#
#   Python 3.11.17: the request is aborted
#   Python 3.15.1: the request finishes
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"

cat >try.py <<'PYTHON'
import asyncio, contextlib, platform, socket

import hypercorn.asyncio


async def main():
    stop = asyncio.Event()

    async def app(scope, receive, send):
        if scope["type"] == "http":
            stop.set()
            await asyncio.sleep(4)
            await send({"type": "http.response.start", "status": 200})
            await send({"type": "http.response.body", "body": b"finished"})

    listener = socket.create_server(("127.0.0.1", 0))
    reader, writer = await asyncio.open_connection(*listener.getsockname())
    config = hypercorn.Config.from_mapping(bind=f"fd://{listener.detach()}", graceful_timeout=1, errorlog=None)
    server = asyncio.create_task(hypercorn.asyncio.serve(app, config, shutdown_trigger=stop.wait))
    writer.write(b"GET / HTTP/1.1\r\nHost: example.org\r\n\r\n")
    outcome = "finishes" if b"finished" in await reader.read() else "is aborted"
    print(f"Python {platform.python_version()}: the request {outcome}")
    with contextlib.suppress(asyncio.CancelledError):
        await server


asyncio.run(main())
PYTHON

seen=$(for version in 3.11.17 3.15.1; do
    micromamba create --yes --quiet --prefix "$directory/$version" --channel conda-forge "python=$version" pip >/dev/null
    "$version/bin/python" -m pip install --quiet --disable-pip-version-check --root-user-action=ignore hypercorn==0.18.0
    "$version/bin/python" try.py
done)
echo "$seen"
if [[ $seen != "$expected" ]]; then
    echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
    exit 1
fi

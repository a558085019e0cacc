#!/usr/bin/env bash
# Hypercorn abandons the requests in flight when an HTTP/2 connection reaches `keep_alive_max_requests`.
#
# Version: Hypercorn 0.18.0 with h2 4.3.0 (PyPI).
#
# The limit defaults to 1,000. Hypercorn then sends a GOAWAY frame whose last stream ID includes the open streams, which
# tells the client that they may have been processed and cannot be retried safely. The application does process them, but
# their responses are never sent. A proxy that multiplexes its clients on one connection therefore fails several
# requests out of every thousand. With HTTP/1.1, the last response has `Connection: close`, and nothing is lost.
#
# This script installs Hypercorn in a temporary directory, and sends three concurrent requests on one connection. It
# fails unless the output is:
#
#   limit 3: processed 3, responses 3, GOAWAY for streams up to None
#   limit 2: processed 3, responses 0, GOAWAY for streams up to 5
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"
python3 -m pip install --quiet --disable-pip-version-check --root-user-action ignore \
    --target . hypercorn==0.18.0 h2==4.3.0

cat >try.py <<'PYTHON'
import asyncio
import contextlib
import logging
import socket

import h2.connection
import hypercorn.asyncio
from hyperframe.frame import Frame, GoAwayFrame, HeadersFrame

logging.disable()


async def measure(limit):
    processed = []

    async def app(scope, receive, send):
        if scope["type"] == "http":
            processed.append(scope["path"])
            await asyncio.sleep(0.5)
            await send({"type": "http.response.start", "status": 200, "headers": []})
            await send({"type": "http.response.body", "body": b"ok"})

    listener = socket.create_server(("127.0.0.1", 0))
    address = listener.getsockname()
    config = hypercorn.Config.from_mapping(bind=f"fd://{listener.detach()}", keep_alive_max_requests=limit)
    stop = asyncio.Event()
    server = asyncio.create_task(hypercorn.asyncio.serve(app, config, shutdown_trigger=stop.wait))
    reader, writer = await asyncio.open_connection(*address)
    client = h2.connection.H2Connection()
    client.initiate_connection()
    for stream in (1, 3, 5):
        headers = {":method": "GET", ":path": f"/{stream}", ":scheme": "http", ":authority": "localhost"}
        client.send_headers(stream, list(headers.items()), end_stream=True)
    writer.write(client.data_to_send())
    # Read the frames without h2, so that the result does not depend on how a client handles GOAWAY.
    responses, last = 0, None
    with contextlib.suppress(asyncio.IncompleteReadError, asyncio.TimeoutError):
        while responses < 3:
            frame, length = Frame.parse_frame_header(memoryview(await asyncio.wait_for(reader.readexactly(9), 10)))
            frame.parse_body(memoryview(await reader.readexactly(length)))
            responses += isinstance(frame, HeadersFrame)
            if isinstance(frame, GoAwayFrame):
                last = frame.last_stream_id
    print(f"limit {limit}: processed {len(processed)}, responses {responses}, GOAWAY for streams up to {last}")
    writer.close()
    stop.set()
    await server


for limit in (3, 2):
    asyncio.run(measure(limit))
PYTHON
seen=$(python3 try.py)
echo "$seen"
if [[ $seen != "$expected" ]]; then
    echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
    exit 1
fi

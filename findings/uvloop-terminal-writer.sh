#!/usr/bin/env bash
# uvloop discards a terminal's output when it is asked only to write to the terminal.
#
# Version: uvloop 0.24.0 from PyPI.
#
# A process that runs a command in a pseudo-terminal reads and writes a single file, the terminal's master side.
# asyncio's connect_write_pipe only writes to that file. uvloop, although it is a drop-in replacement, also reads from
# it to detect a closed pipe, and so consumes the command's output. If the protocol expects no input, as is usual for
# writers, the transport closes with "'NoneType' object is not callable". A shell in a browser would show no output and
# accept no input.
#
# This script installs the package in a temporary directory. It fails unless the output is:
#
#   asyncio  left to read: b'$ '  closed: False
#   uvloop   left to read: b''    closed: True
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --root-user-action ignore \
    --target "$folder" uvloop==0.24.0

seen=$(PYTHONPATH="$folder" python3 - 2>/dev/null <<'PYTHON'
import asyncio
import os

import uvloop

MOMENT_S = 0.5


async def main(name):
    ours, theirs = os.openpty()
    os.set_blocking(ours, False)
    writer, _ = await asyncio.get_running_loop().connect_write_pipe(
        asyncio.BaseProtocol, os.fdopen(os.dup(ours), "wb", buffering=0)
    )
    os.write(theirs, b"$ ")
    await asyncio.sleep(MOMENT_S)
    try:
        left = os.read(ours, 100)
    except BlockingIOError:
        left = b""
    print(f"{name:7}  left to read: {left!r:5}  closed: {writer.is_closing()}", flush=True)
    os._exit(0)


for name, loop in ("asyncio", asyncio.new_event_loop), ("uvloop", uvloop.new_event_loop):
    if os.fork() == 0:
        loop().run_until_complete(main(name))
    os.wait()
PYTHON
)
echo "$seen"
[[ $seen == "$expected" ]] || { echo "The behavior has changed. Expected:" "$expected" >&2; exit 1; }

#!/usr/bin/env bash
# A PyMongo change stream pauses for the whole serverSelectionTimeoutMS when the primary shuts down.
#
# Versions: MongoDB 8.3.7 (conda-forge), pymongo 4.20.3.
#
# A primary that receives SIGTERM hands over to a secondary, and writes continue almost immediately. A change stream of
# the same client resumes without an error and loses no event, but only after the server selection timeout has expired,
# which is 30 s by default. It does so although the client has known the new primary all along.
#
# This script requires micromamba and python3, and installs both packages in a temporary directory. It uses the local
# ports 17611 to 17613. It fails unless the output is:
#
#   timeout 10 s: the write took less than half of it: True, its event took all of it: True
#   timeout 20 s: the write took less than half of it: True, its event took all of it: True
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
micromamba create --yes --quiet --prefix "$directory/mongodb" --channel conda-forge mongodb=8.3.7 >/dev/null
python3 -m venv "$directory/venv"
"$directory/venv/bin/pip" install --quiet pymongo==4.20.3

cat >"$directory/try.py" <<'PYTHON'
import os, subprocess, sys, tempfile, time
from concurrent.futures import ThreadPoolExecutor

from pymongo import MongoClient

directory, timeout_s = sys.argv[1], int(sys.argv[2])
hosts = {port: f"127.0.0.1:{port}" for port in (17611, 17612, 17613)}
servers = {
    port: subprocess.Popen(
        [f"{directory}/mongodb/bin/mongod", "--replSet=rs0", f"--port={port}", "--nounixsocket",
         f"--dbpath={tempfile.mkdtemp(dir=directory)}"],
        stdout=subprocess.DEVNULL,
    )
    for port in hosts
}
try:
    members = [MongoClient(host, directConnection=True) for host in hosts.values()]
    for member in members:
        member.admin.command("ping")
    config = {"_id": "rs0", "members": [{"_id": i, "host": h} for i, h in enumerate(hosts.values())]}
    members[0].admin.command("replSetInitiate", config)
    MongoClient(list(hosts.values()), w=3, serverSelectionTimeoutMS=60000).test.items.insert_one({})

    client = MongoClient(list(hosts.values()), serverSelectionTimeoutMS=timeout_s * 1000)
    stream = client.test.items.watch()
    event_at = ThreadPoolExecutor().submit(lambda: next(stream) and time.monotonic())
    time.sleep(2)
    primary, stopped_at = client.primary, time.monotonic()
    servers[primary[1]].terminate()
    while client.primary in (primary, None):
        time.sleep(0.1)
    time.sleep(2)
    client.test.items.insert_one({})
    write_s, event_s = time.monotonic() - stopped_at, event_at.result(90) - stopped_at
    print(f"write: {write_s:.1f} s, event: {event_s:.1f} s", file=sys.stderr)
    print(
        f"timeout {timeout_s} s: the write took less than half of it: {write_s < timeout_s / 2}, "
        f"its event took all of it: {event_s >= timeout_s}",
        flush=True,
    )
finally:
    for server in servers.values():
        server.kill()
        server.wait()
os._exit(0)  # Closing the stream would wait for the servers.
PYTHON

seen=$(for timeout in 10 20; do "$directory/venv/bin/python" "$directory/try.py" "$directory" "$timeout"; done)
echo "$seen"
if [[ $seen != "$expected" ]]; then
    echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
    exit 1
fi

#!/usr/bin/env bash
# uWSGI's HTTP socket responds as if it kept connections alive, and then closes them.
#
# Version: uWSGI 2.0.31 (conda-forge).
#
# With `--http-socket`, which is meant for use behind a proxy, uWSGI responds with HTTP/1.1 and without `Connection: close`.
# That announces a persistent connection, but the server closes it after every response. A client or proxy that reuses
# the connection before it notices loses the request. Many clients hide this by retrying a GET, but not a POST.
#
# This script requires micromamba, and installs uWSGI in a temporary directory. It sends ten POSTs with Python's
# http.client, which reconnects whenever a response tells it to. It fails unless the output is:
#
#   default: 5 of 10 failed
#   --add-header Connection: close: 0 of 10 failed
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"
# The binary embeds this version of Python, and cannot load the extension modules of later ones.
micromamba create --yes --quiet --prefix "$directory/uwsgi" --channel conda-forge uwsgi=2.0.31 python=3.13.11 >/dev/null

cat >app.py <<'PYTHON'
def application(environ, start_response):
    start_response("200 OK", [("Content-Length", "2")])
    return [b"ok"]
PYTHON
cat >try.py <<'PYTHON'
import http.client
import socket
import subprocess

for options in ((), ("--add-header", "Connection: close")):
    listener = socket.create_server(("127.0.0.1", 0))
    command = ("uwsgi/bin/uwsgi", "--http-socket", f"fd://{listener.fileno()}", "--wsgi-file", "app.py", *options)
    server = subprocess.Popen(command, pass_fds=[listener.fileno()], stderr=subprocess.DEVNULL)
    connection, failed = http.client.HTTPConnection(*listener.getsockname(), timeout=30), 0
    try:
        for _ in range(10):
            try:
                connection.request("POST", "/")
                assert connection.getresponse().read() == b"ok"
            except ConnectionError:
                failed += 1
                connection.close()
    finally:
        server.kill()
        server.wait()
    print(f"{' '.join(options) or 'default'}: {failed} of 10 failed")
PYTHON
seen=$(python3 try.py)
echo "$seen"
if [[ $seen != "$expected" ]]; then
    echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
    exit 1
fi

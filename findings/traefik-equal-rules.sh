#!/usr/bin/env bash
# Traefik chooses randomly between two routers with identical rules, and chooses again whenever any route changes.
#
# Version: Traefik 3.7.1 (from conda-forge).
#
# Without explicit priorities, the longer rule wins. Rules of equal length have no tiebreaker, regardless of their order
# or names. Two applications that claim the same hostname therefore alternate on unrelated configuration changes, and
# multiple Traefik instances disagree with each other. Nothing is logged. Setting a priority on one router resolves the
# conflict.
#
# This script installs Traefik with micromamba in a temporary directory. It configures two such routers, and changes an
# unrelated route 60 times. It fails unless the output is:
#
#   equal rules        answered by: first, second
#   with a priority    answered by: first
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
folder=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$folder"' EXIT
micromamba create --quiet --yes --prefix "$folder/env" --channel conda-forge traefik=3.7.1 >/dev/null

cat >"$folder/try.py" <<'PYTHON'
import http.server
import json
import os
import pathlib
import socket
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request

folder = pathlib.Path(sys.argv[1])
CHANGES = 60


def application(name):
    """Start a web server that responds with its name, and return its URL."""

    class Application(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.end_headers()
            self.wfile.write(name.encode())

        def log_message(self, *_):
            pass

    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Application)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"http://127.0.0.1:{server.server_port}"


addresses = {name: application(name) for name in ("first", "second")}
services = {name: {"loadBalancer": {"servers": [{"url": url}]}} for name, url in addresses.items()}
with socket.create_server(("127.0.0.1", 0)) as free:
    port = free.getsockname()[1]


def configure(number, priority):
    """Replace the configuration file. Only the `other` router depends on `number`."""
    routers = {name: {"rule": "Host(`shop.example.org`)", "service": name} for name in services}
    routers["first"] |= priority
    routers["other"] = {"rule": f"Path(`/other/{number}`)", "service": "first"}
    new = folder / "new"
    new.write_text(json.dumps({"http": {"routers": routers, "services": services}}))
    os.replace(new, folder / "routes.yml")


def ask(path, host="127.0.0.1"):
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", headers={"Host": host})
    try:
        with urllib.request.urlopen(request) as answer:
            return answer.read().decode()
    except (urllib.error.URLError, ConnectionError):
        return ""


def answering(begin, priority):
    """Return the applications that serve the hostname across many changes to the other route."""
    found = set()
    for number in range(begin, begin + CHANGES):
        configure(number, priority)
        ends = time.monotonic() + 30
        while not ask(f"/other/{number}") and time.monotonic() < ends:
            time.sleep(0.01)
        found.add(ask("/", "shop.example.org"))
    return ", ".join(sorted(found))


configure(0, {})
options = (f"--providers.file.filename={folder / 'routes.yml'}", f"--entryPoints.web.address=127.0.0.1:{port}",
           "--providers.providersThrottleDuration=10ms", "--global.checkNewVersion=false",
           "--global.sendAnonymousUsage=false")
traefik = subprocess.Popen([str(folder / "env/bin/traefik"), *options], stdout=subprocess.DEVNULL)
print(f"equal rules        answered by: {answering(1, {})}")
print(f"with a priority    answered by: {answering(CHANGES + 1, {'priority': 1000})}")
traefik.terminate()
traefik.wait()
PYTHON
seen=$(PYTHONPATH=$folder python3 "$folder/try.py" "$folder")
echo "$seen"
if [[ $seen != "$expected" ]]; then
    echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
    exit 1
fi

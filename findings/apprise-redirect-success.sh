#!/usr/bin/env bash
# Apprise reports a webhook notification as sent when a redirect has discarded it.
#
# Version: 2.4.0 (apprise from PyPI).
#
# A webhook behind an authenticating proxy responds with a 302 redirect to a login page. By default, Apprise follows
# the redirect with a GET request that has no body, and treats the login page's status 200 as a successful delivery.
# With `redirect=no`, it reports the failure.
#
# This script installs Apprise in a temporary directory. It fails unless the output is:
#
#   default: sent=True, requests: POST /hook (302), GET /login (200)
#   redirect=no: sent=False, requests: POST /hook (302)
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
python3 -m venv "$directory/venv"
"$directory/venv/bin/pip" install --quiet --no-compile --disable-pip-version-check apprise==2.4.0

output=$("$directory/venv/bin/python" - <<'PYTHON'
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import apprise

requests = []


class Proxy(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(302)
        self.send_header("Location", "/login")
        self.end_headers()

    def do_GET(self):
        self.send_response(200)
        self.end_headers()

    def log_request(self, code):
        requests.append(f"{self.command} {self.path} ({code})")


server = HTTPServer(("127.0.0.1", 0), Proxy)
threading.Thread(target=server.serve_forever, daemon=True).start()
for option in ("", "?redirect=no"):
    requests.clear()
    result = apprise.Apprise(f"json://127.0.0.1:{server.server_port}/hook{option}").notify("disk full")
    print(f"{option[1:] or 'default'}: sent={bool(result)}, requests: {', '.join(requests)}")
PYTHON
)
echo "$output"
[[ $output == "$expected" ]]

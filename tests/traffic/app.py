"""An HTTP server for tasks. It responds with `$VERSION` and its PID.

With `$FAIL_EVERY`, every nth response is a 500. `$DELAY_S` delays each response, and `$START_S`
delays listening. `/health` always succeeds at once.
"""

from __future__ import annotations

import itertools
import os
import sys
import time
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer

NUMBERS = itertools.count(1)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = -1

    def do_GET(self) -> None:
        status, fail_every = 200, int(os.environ.get("FAIL_EVERY", 0))
        if self.path != "/health":
            time.sleep(float(os.environ.get("DELAY_S", 0)))
            status = 500 if fail_every and next(NUMBERS) % fail_every == 0 else 200
        body = f"{os.environ['VERSION']} {os.getpid()}".encode()
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


class Server(ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    request_queue_size = 128


if __name__ == "__main__":
    time.sleep(float(os.environ.get("START_S", 0)))
    Server((sys.argv[1], int(sys.argv[2])), Handler).serve_forever()

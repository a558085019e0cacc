"""A web server for scale-to-zero tests: `sleepyweb.py ADDRESS PORT DELAY_S`.

It starts listening after the delay, with Python's default accept queue of five connections.
`POST /via/HOST/PORT` repeats the request to another server, and returns its response.
"""

import hashlib
import http.client
import json
import os
import resource
import socketserver
import sys
import time
from http.server import BaseHTTPRequestHandler


class Server(socketserver.ThreadingTCPServer):
    daemon_threads = allow_reuse_address = True
    request_queue_size = int(os.environ.get("BACKLOG", 5))
    listened_at = 0.0


class Handler(BaseHTTPRequestHandler):
    protocol_version = os.environ.get("PROTOCOL", "HTTP/1.1")
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        if self.path != "/socket":
            self.do_POST()
            return
        self.send_response(101)
        self.send_header("Connection", "Upgrade")
        self.send_header("Upgrade", "websocket")
        self.end_headers()
        self.wfile.write(self.rfile.readline())
        self.close_connection = True

    def do_POST(self) -> None:
        body, status = self.rfile.read(int(self.headers.get("Content-Length", 0))), 200
        if self.path.startswith("/via/"):
            status, response = self._forward(body)
        else:
            details = {
                "digest": hashlib.sha256(body).hexdigest(),
                "listened_at": Server.listened_at,
                "peer": self.client_address[0],
                "version": os.environ.get("VERSION", ""),
            }
            response = json.dumps(details).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(response)))
        self.end_headers()
        self.wfile.write(response)

    def _forward(self, body: bytes) -> tuple[int, bytes]:
        host, port = self.path.split("/")[2:]
        connection = http.client.HTTPConnection(host, int(port))
        try:
            connection.request("POST", "/", body)
            response = connection.getresponse()
            return response.status, response.read()
        except OSError as error:
            return 502, repr(error).encode()
        finally:
            connection.close()

    def log_message(self, format: str, *args: object) -> None:
        """Log nothing."""


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    time.sleep(float(sys.argv[3]))
    with Server((sys.argv[1], int(sys.argv[2])), Handler) as server:
        Server.listened_at = time.monotonic()
        server.serve_forever()

"""The shop's application in test_used_cluster.py. It runs in a sidecar, behind nginx.

Each request places an order. The response, "VERSION ORDER", is sent once the order is committed to
PostgreSQL and synced to the shared volume. Nothing is retried, and the database session is never
reopened, so any interruption fails a request.
"""

from __future__ import annotations

import os
import socket
import subprocess
import threading
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

PSQL = ("psql", "--host=db", "--username=postgres", "-Atq", "--set=ON_ERROR_STOP=1")


class Server(ThreadingHTTPServer):
    """An HTTP server with one database session."""

    request_queue_size = 128

    def __init__(self) -> None:
        environ = {**os.environ, "PGPASSWORD": Path("/run/secrets/password").read_text()}
        self._psql = subprocess.Popen(
            PSQL, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environ, text=True, bufsize=1
        )
        self._lock = threading.Lock()
        assert self.query("SELECT 1") == "1"
        super().__init__(("", 8000), Handler)

    def query(self, statement: str) -> str:
        """Run and commit a statement that returns one value."""
        assert self._psql.stdin is not None
        assert self._psql.stdout is not None
        with self._lock:
            self._psql.stdin.write(f"{statement};\n")
            return self._psql.stdout.readline().strip()


class Handler(BaseHTTPRequestHandler):
    """Places an order. After an error, it closes the connection without a response."""

    server: Server

    def do_GET(self) -> None:
        order = uuid.uuid4().hex
        # Unlike the session, this needs DNS and a new connection to the virtual IP.
        socket.create_connection(("db", 5432)).close()
        assert self.server.query(f"INSERT INTO orders VALUES ('{order}') RETURNING id") == order
        with Path("/receipts", order).open("wb", buffering=0) as file:
            file.write(f"{order}\n".encode())
            os.fsync(file.fileno())
        body = f"{Path('/version').read_text()} {order}".encode()
        self.send_response_only(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    Server().serve_forever()

"""An HTTP server that passes its health check on the next port, whatever its `$FAULT` is.

It responds with `$VERSION`. All requests fail while the file `$OUTAGE` exists, and some paths have
a fixed behavior. With the fault "grpc", it is a gRPC server with one method that fails.
"""

from __future__ import annotations

import itertools
import os
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler
from socketserver import BaseRequestHandler, ThreadingTCPServer

COLD_S, SLOW_S, STREAM_S = 20.0, 1.2, 6.0
NUMBERS = itertools.count(1)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    first_request_at: float | None = None

    def do_GET(self) -> None:
        fault, number = os.environ["FAULT"], next(NUMBERS)
        started_at = Handler.first_request_at = Handler.first_request_at or time.monotonic()
        if fault == "hanging" or self.path == "/hang":
            self.rfile.read()
        elif self.path == "/websocket":
            self._stream("101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket")
        elif self.path == "/events":
            self._stream("200 OK\r\nContent-Type: text/event-stream")
        else:
            if fault == "slow" or (fault == "cold" and time.monotonic() < started_at + COLD_S):
                time.sleep(SLOW_S)
            is_down = self.path == "/fail" or os.path.exists(os.environ.get("OUTAGE", ""))
            every = 3 if fault == "failing" else int(os.environ.get("FAIL_EVERY", 0))
            status = "500 Error" if is_down or (every and number % every == 0) else "200 OK"
            status = "403 Forbidden" if fault == "forbidden" else status
            body = f"{os.environ['VERSION']} {os.getpid()}"
            self.wfile.write(
                f"HTTP/1.1 {status}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
            )

    def do_POST(self) -> None:
        length = int(self.headers["Content-Length"])
        if len(self.rfile.read(length)) == length:
            self.do_GET()

    def _stream(self, head: str) -> None:
        self.wfile.write(f"HTTP/1.1 {head}\r\n\r\n".encode())
        time.sleep(STREAM_S)
        self.close_connection = True


class Server(ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    request_queue_size = 128


def start_grpc(address: str) -> object:
    from concurrent.futures import ThreadPoolExecutor

    import grpc

    def echo(request: bytes, context: grpc.ServicerContext) -> bytes:
        if request == b"fail":
            context.abort(grpc.StatusCode.INTERNAL, "failed")
        return request

    handler = grpc.method_handlers_generic_handler(
        "Test", {"Echo": grpc.unary_unary_rpc_method_handler(echo)}
    )
    server = grpc.server(ThreadPoolExecutor(1), [handler])
    server.add_insecure_port(address)
    server.start()
    return server


if __name__ == "__main__":
    host, port = sys.argv[1], int(sys.argv[2])
    if os.environ["FAULT"] == "grpc":
        grpc_server = start_grpc(f"{host}:{port}")
    elif os.environ["FAULT"] != "refusing":
        threading.Thread(target=Server((host, port), Handler).serve_forever, daemon=True).start()
    Server((host, port + 1), BaseRequestHandler).serve_forever()

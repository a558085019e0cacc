"""Real HTTP and SMTP servers that record the notifications that they receive."""

from __future__ import annotations

import email
import email.policy
import json
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from aiosmtpd.controller import Controller


@dataclass
class Receiver:
    """A server's address, its next response, and the requests that it has received."""

    status: int
    address: str = ""
    requests: list[str] = field(default_factory=list)
    """For HTTP, the method and target of each request."""
    messages: list[dict[str, Any]] = field(default_factory=list)

    @property
    def titles(self) -> list[str]:
        """The titles of the messages."""
        return [message["title"] for message in self.messages]

    async def handle_DATA(self, server: object, session: object, envelope: Any) -> str:  # noqa: N802
        """Record an email."""
        mail = email.message_from_bytes(envelope.content, policy=email.policy.default)
        body: Any = mail.get_body(("plain",))
        self.messages.append({"title": str(mail["Subject"]), "message": body.get_content()})
        return f"{self.status} done"


@contextmanager
def http_receiver(host: str = "127.0.0.1") -> Iterator[Receiver]:
    """Run an HTTP server. GET requests always succeed."""
    receiver = Receiver(200)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self._respond(200)

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            receiver.messages.append(json.loads(body))
            self._respond(receiver.status)

        def _respond(self, status: int) -> None:
            receiver.requests.append(f"{self.command} {self.path}")
            self.send_response(status)
            self.send_header("Location", "/login")
            self.end_headers()
            self.wfile.write(b"ok")

        def log_message(self, *arguments: object) -> None:
            pass

    with ThreadingHTTPServer((host, 0), Handler) as server:
        receiver.address = f"{host}:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield receiver
        finally:
            server.shutdown()


@contextmanager
def smtp_receiver() -> Iterator[Receiver]:
    """Run an SMTP server."""
    # The controller cannot listen on port 0, so this socket reserves a port for it.
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        host, port = reservation.getsockname()
        receiver = Receiver(250, f"{host}:{port}")
        controller = Controller(receiver, host, port, ready_timeout=60, server_hostname="mail")
        controller.start()
    try:
        yield receiver
    finally:
        controller.stop()


def mail_url(receiver: Receiver) -> str:
    """Return the channel URL of an SMTP receiver."""
    return f"mailto://{receiver.address}?from=skep@example.com&to=ops@example.com"

"""The process that runs in the tasks of network tests.

It is both a server that reports its clients and a client that executes commands, so that tests can
use DNS names and virtual IPs from inside real tasks.

    python3 -S netpeer.py PORT [READY_FILE]

It listens on PORT for TCP and UDP. On each TCP connection it first sends a greeting,
"NAME.SLOT NODE HOST PORT". HOST and PORT are the client's address as the server sees it, or the
address in the PROXY protocol header if PROXY_PROTOCOL is set in the environment. The client then
sends one line to select a mode:

    echo        echo all input; at EOF, send its size and SHA-256
    sink        like echo, but only send the size and SHA-256
    source N    send N bytes and EOF; then record the size and SHA-256 of the input for `last`
    last        send the result of the last `source` or `sink`
    order       read lines of JSON and respond to each with one line; see `Commands`

On SIGTERM it stops accepting connections and exits when the last one closes. It uses only the
standard library and starts in a few hundredths of a second.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import signal
import socket
import struct
import sys
import threading
import time
from collections.abc import Iterator
from typing import IO, Any

CHUNK = 1 << 16
TIMEOUT_S = 10.0
ACCEPT_S = 0.1
V2_MARK = b"\r\n\r\n\0\r\nQUIT\n"


def who() -> str:
    """Return this task's name and its node's name."""
    env = os.environ
    return f"{env.get('SKEP_SERVICE_NAME')}.{env.get('SKEP_TASK_SLOT')} {env.get('SKEP_NODE_NAME')}"


def pattern(size: int) -> Iterator[bytes]:
    """`size` bytes in chunks that all differ."""
    block = hashlib.sha256(b"netpeer").digest() * (CHUNK // 32)
    sent = 0
    while sent < size:
        chunk = (struct.pack(">Q", sent) + block)[: min(CHUNK, size - sent)]
        sent += len(chunk)
        yield chunk


def digest_of(size: int) -> str:
    """Return the size and checksum of `pattern(size)`, formatted like the server's response."""
    digest = hashlib.sha256()
    for chunk in pattern(size):
        digest.update(chunk)
    return f"{size} {digest.hexdigest()}"


# Server


class Server:
    """The state shared by a listener's connections."""

    def __init__(self) -> None:
        self.open: set[socket.socket] = set()
        self.last = ""
        self.orders = Commands()

    def serve(self, connection: socket.socket, peer: tuple[str, int]) -> None:
        try:
            connection.settimeout(None)
            stream = connection.makefile("rb")
            if os.environ.get("PROXY_PROTOCOL"):
                peer = read_header(stream)
            connection.sendall(f"{who()} {peer[0]} {peer[1]}\n".encode())
            words = stream.readline().decode().split()
            if words:
                self.act(connection, stream, words)
        except OSError:
            pass
        finally:
            self.open.discard(connection)
            connection.close()

    def act(self, connection: socket.socket, stream: IO[bytes], words: list[str]) -> None:
        if words[0] == "last":
            connection.sendall(f"{self.last}\n".encode())
        elif words[0] == "order":
            for line in stream:
                response = self.orders.execute(json.loads(line))
                connection.sendall(json.dumps(response).encode() + b"\n")
        else:
            if words[0] == "source":
                for chunk in pattern(int(words[1])):
                    connection.sendall(chunk)
                connection.shutdown(socket.SHUT_WR)
            digest, size = hashlib.sha256(), 0
            while chunk := stream.read1(CHUNK):  # type: ignore[attr-defined]
                digest.update(chunk)
                size += len(chunk)
                if words[0] == "echo":
                    connection.sendall(chunk)
            summary = f"{size} {digest.hexdigest()}"
            if words[0] != "echo":
                self.last = summary
            if words[0] != "source":
                connection.sendall(f"{summary}\n".encode())


def read_header(stream: IO[bytes]) -> tuple[str, int]:
    """Read a PROXY protocol header, version 1 or 2, and return the client address."""
    start = stream.read(12)
    if start != V2_MARK:
        words = (start + stream.readline()).decode().split()
        assert words[0] == "PROXY", words
        return words[2], int(words[4])
    _, family, length = struct.unpack(">BBH", stream.read(4))
    body = stream.read(length)
    size, kind = (4, socket.AF_INET) if family >> 4 == 1 else (16, socket.AF_INET6)
    (port,) = struct.unpack(">H", body[2 * size : 2 * size + 2])
    return socket.inet_ntop(kind, body[:size]), port


def serve_udp(udp: socket.socket) -> None:
    while True:
        data, peer = udp.recvfrom(CHUNK)
        with contextlib.suppress(OSError):
            udp.sendto(f"{who()} {peer[0]} {peer[1]} ".encode() + data, peer)


def main(arguments: list[str]) -> None:
    bind_address = (os.environ.get("SKEP_TASK_ADDRESS", "127.0.0.1"), int(arguments[0]))
    listener = socket.create_server(bind_address, backlog=1024)
    udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    udp.bind(bind_address)
    threading.Thread(target=serve_udp, args=(udp,), daemon=True).start()
    server, stopping = Server(), list[float]()
    signal.signal(signal.SIGTERM, lambda *_: stopping.append(time.monotonic()))
    for path in arguments[1:]:
        open(path, "w").close()
    listener.settimeout(ACCEPT_S / 2)
    # Also serve connections that the kernel has already accepted, however late they arrive.
    while True:
        try:
            connection, peer = listener.accept()
        except TimeoutError:
            if stopping and time.monotonic() > stopping[0] + ACCEPT_S:
                break
        else:
            server.open.add(connection)
            threading.Thread(target=server.serve, args=(connection, peer), daemon=True).start()
    listener.close()
    while server.open:
        time.sleep(ACCEPT_S / 2)


# Client


def hello(connection: socket.socket) -> list[str]:
    """Read the greeting: task name, node, and the client address and port that the server sees."""
    line = connection.makefile("rb", buffering=0).readline().decode()
    if not line.endswith("\n"):
        raise ConnectionResetError(f"truncated greeting: {line!r}")
    return line.split()


def dial(
    host: str, port: int, source: str = "", timeout_s: float = TIMEOUT_S
) -> tuple[socket.socket, list[str]]:
    """Connect to a peer and return the connection and its greeting."""
    connection = socket.create_connection(
        (host, port), timeout=timeout_s, source_address=(source, 0) if source else None
    )
    try:
        return connection, hello(connection)
    except BaseException:
        connection.close()
        raise


def rest(connection: socket.socket) -> bytes:
    """Read until the connection is closed."""
    with connection.makefile("rb") as stream:
        return stream.read()


def said(connection: socket.socket, text: str) -> str:
    """Send one line and return the response line."""
    connection.sendall(text.encode() + b"\n")
    received = b""
    while not received.endswith(b"\n"):
        if not (chunk := connection.recv(CHUNK)):
            raise ConnectionResetError(f"closed after {received!r}")
        received += chunk
    return received.decode()[:-1]


def greet(host: str, port: int) -> list[str]:
    """Run a complete echo exchange on a new connection and return the greeting."""
    connection, greeting = dial(host, port)
    with connection:
        connection.sendall(b"echo\n")
        if said(connection, "here") != "here":
            raise ConnectionResetError("unexpected echo")
        connection.shutdown(socket.SHUT_WR)
        while connection.recv(CHUNK):
            pass
    return greeting


def ask_udp(
    host: str, port: int, text: str = "here", is_connected: bool = True, timeout_s: float = 2.0
) -> list[str]:
    """Send one datagram and return the words of the response. The last word is the echoed text."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as udp:
        udp.settimeout(timeout_s)
        if is_connected:
            udp.connect((host, port))
            udp.send(text.encode())
        else:
            udp.sendto(text.encode(), (host, port))
        data, peer = udp.recvfrom(CHUNK)
    if peer[:2] != (host, port):
        raise OSError(f"response came from {peer}, expected {host}")
    return data.decode().split()


class Load:
    """Opens new connections continuously from a few threads, at a fixed rate."""

    def __init__(self, targets: list[tuple[str, int]], per_s: float, threads: int = 4) -> None:
        self.by_name: dict[str, int] = {}
        self.failures: list[str] = []
        self.total = 0
        self._targets = targets
        self._stop = threading.Event()
        self._lock = threading.Lock()
        self._pause_s = threads / per_s
        self._threads = [threading.Thread(target=self._run, args=(n,)) for n in range(threads)]
        for thread in self._threads:
            thread.start()

    def _run(self, number: int) -> None:
        due = time.monotonic() + self._pause_s * number / len(self._threads)
        while not self._stop.wait(max(0.0, due - time.monotonic())):
            due = max(due + self._pause_s, time.monotonic() - 1.0)
            host, port = self._targets[self.total % len(self._targets)]
            started = time.time()
            try:
                name, failure = greet(host, port)[0], ""
            except OSError as error:
                name, failure = "", f"{started:.3f} {host}:{port} {type(error).__name__}: {error}"
            with self._lock:
                self.total += 1
                if failure:
                    self.failures.append(f"{failure} after {time.time() - started:.3f} s")
                else:
                    self.by_name[name] = self.by_name.get(name, 0) + 1

    def stop(self) -> dict[str, Any]:
        self._stop.set()
        for thread in self._threads:
            thread.join()
        return self.report()

    def report(self) -> dict[str, Any]:
        with self._lock:
            return {
                "total": self.total,
                "failed": len(self.failures),
                "failures": self.failures[:10],
                "by_name": dict(self.by_name),
            }


def name_server() -> tuple[str, int]:
    """Return the address of this task's DNS server."""
    if configured := os.environ.get("SKEP_DNS"):
        host, _, port = configured.rpartition(":") if ":" in configured else (configured, "", "53")
        return host, int(port)
    with open("/etc/resolv.conf") as lines:
        return next(line.split()[1] for line in lines if line.startswith("nameserver")), 53


def resolve(name: str, kind: int = 1, timeout_s: float = 5.0) -> dict[str, Any]:
    """Send a DNS query and return the response code, the IPv4 addresses and the elapsed time."""
    labels = b"".join(bytes([len(part)]) + part.encode() for part in name.split("."))
    started = time.monotonic()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.settimeout(timeout_s)
        udp.connect(name_server())
        udp.send(
            struct.pack(">6H", 7, 0x100, 1, 0, 0, 0) + labels + struct.pack(">BHH", 0, kind, 1)
        )
        data = udp.recv(CHUNK)
    took_s = time.monotonic() - started
    _, flags, _, answers, _, _ = struct.unpack(">6H", data[:12])
    offset, addresses = 12 + len(labels) + 5, []
    for _ in range(answers):
        while data[offset] and data[offset] < 0xC0:
            offset += data[offset] + 1
        offset += 2 if data[offset] else 1
        type_, _, _, length = struct.unpack(">HHIH", data[offset : offset + 10])
        if (type_, length) == (1, 4):
            addresses.append(socket.inet_ntoa(data[offset + 10 : offset + 14]))
        offset += 10 + length
    return {"rcode": flags & 15, "addresses": addresses, "took_s": took_s}


class Commands:
    """The commands that a client can send, as {"do": NAME, ...} with named arguments."""

    def __init__(self) -> None:
        self.load: Load | None = None
        self.held: dict[str, socket.socket] = {}

    def execute(self, command: dict[str, Any]) -> dict[str, Any]:
        try:
            return {"ok": getattr(self, "do_" + command.pop("do"))(**command)}
        except (OSError, LookupError) as error:
            return {"error": f"{type(error).__name__}: {error}"}

    def do_resolve(self, name: str, kind: int = 1) -> dict[str, Any]:
        return resolve(name, kind)

    def do_look_up(self, name: str) -> list[str]:
        """Resolve a name the way applications do, using /etc/resolv.conf."""
        results = socket.getaddrinfo(name, 80, socket.AF_INET, socket.SOCK_STREAM)
        return sorted(str(result[4][0]) for result in results)

    def do_greet(self, host: str, port: int, count: int = 1) -> list[list[str]]:
        return [greet(address(host), port) for _ in range(count)]

    def do_fetch(self, host: str, port: int, count: int = 1) -> list[str]:
        """Send plain HTTP requests, and return the response bodies."""
        responses = (self.do_intrude(address(host), port, False, TIMEOUT_S) for _ in range(count))
        return [response.partition("\r\n\r\n")[2] for response in responses]

    def do_touch(self, host: str, port: int, timeout_s: float = 2.0) -> None:
        """Connect and wait for the greeting, since something other than a peer may accept too."""
        dial(host, port, timeout_s=timeout_s)[0].close()

    def do_intrude(self, host: str, port: int, is_secured: bool, timeout_s: float = 2.0) -> str:
        """Request metrics without TLS or without a client certificate, and return the response."""
        connection, response = socket.create_connection((host, port), timeout=timeout_s), b""
        with contextlib.suppress(OSError), connection:
            if is_secured:
                connection = wrap_tls(connection)
            connection.sendall(b"GET /metrics HTTP/1.0\r\n\r\n")
            while chunk := connection.recv(CHUNK):
                response += chunk
        return response.decode(errors="replace")

    def do_udp(
        self, host: str, port: int, count: int = 1, is_connected: bool = True
    ) -> list[list[str]]:
        ip = address(host)
        return [ask_udp(ip, port, f"n{n}", is_connected) for n in range(count)]

    def do_send(self, host: str, port: int, size: int) -> tuple[str, str]:
        """Send data to a sink, and return its actual and expected responses."""
        connection, _ = dial(address(host), port, timeout_s=300)
        with connection:
            connection.sendall(b"sink\n")
            for chunk in pattern(size):
                connection.sendall(chunk)
            connection.shutdown(socket.SHUT_WR)
            return connection.makefile().readline().strip(), digest_of(size)

    def do_hold(self, host: str, port: int, key: str) -> list[str]:
        connection, greeting = dial(address(host), port)
        connection.sendall(b"echo\n")
        self.held[key] = connection
        return greeting

    def do_say(self, key: str, text: str) -> str:
        return said(self.held[key], text)

    def do_load(self, host: str, port: int, per_s: float) -> None:
        self.load = Load([(address(host), port)], per_s)

    def do_report(self) -> dict[str, Any]:
        assert self.load is not None
        return self.load.report()

    def do_stop(self) -> dict[str, Any]:
        assert self.load is not None
        return self.load.stop()


def wrap_tls(connection: socket.socket) -> socket.socket:
    """Wrap a connection in TLS without verifying the server."""
    # Few tasks need ssl, and importing it doubles the startup time.
    import ssl

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context.wrap_socket(connection)


def address(name: str) -> str:
    """Resolve a name with this task's DNS server. An IP address is returned unchanged."""
    if name.replace(".", "").isdigit():
        return name
    response = resolve(name)
    if not response["addresses"]:
        raise OSError(f"{name}: rcode {response['rcode']}")
    return str(response["addresses"][0])


if __name__ == "__main__":
    main(sys.argv[1:])

"""Example web server that names the replica and the node in every response.

    python3 web.py ADDRESS:PORT             serve until SIGTERM, then drain
    python3 web.py --probe ADDRESS:PORT     health check: exit 0 if the server responds

If VERSION is set in the environment, responses include it, which makes updates visible. On SIGTERM,
the server stops accepting connections, finishes in-flight requests, and exits with 0.
"""

import os
import sys
import time

PROBE_TIMEOUT_S = 2
HEAD_LIMIT_BYTES = 16 * 1024
# Drain timeouts: for connections that the kernel has already accepted, for new connections that
# have not sent anything yet, and for in-flight requests.
ACCEPT_S = 0.1
FIRST_BYTE_S = 1
DRAIN_LIMIT_S = 20


def replica_name() -> str:
    """Return this replica's name, built from the variables that the engine sets for each task."""
    service = os.environ.get("SKEP_SERVICE_NAME", "web")
    slot = os.environ.get("SKEP_TASK_SLOT", "0")
    node = os.environ.get("SKEP_NODE_NAME") or os.uname().nodename
    version = os.environ.get("VERSION")
    return f"{service}.{slot} on {node}" + (f", version {version}" if version else "")


def probe(host: str, port: int) -> int:
    """Send a health check request to the server and return the exit code."""
    # The probe runs every few seconds, and importing `socket` would dominate its run time.
    from _socket import socket

    connection = socket()
    connection.settimeout(PROBE_TIMEOUT_S)
    try:
        connection.connect((host, port))
        connection.sendall(b"GET / HTTP/1.1\r\nHost: probe\r\nConnection: close\r\n\r\n")
        status = connection.recv(64).split(b" ")[1:2]
    except OSError as error:
        print(f"no response: {error}")
        return 1
    print(f"response status: {status}")
    return 0 if status == [b"200"] else 1


def serve(host: str, port: int) -> None:
    """Serve with one thread per connection until SIGTERM, then drain."""
    import signal
    import socket
    import threading

    # Block SIGTERM before starting threads, which inherit the mask, so that `sigwait` receives it.
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    body = f"Hello from {replica_name()}\n".encode()
    stop = threading.Event()
    states: dict[socket.socket, str] = {}  # "new", "busy" or "idle"

    def accept() -> None:
        while True:
            try:
                connection, _ = server.accept()
            except OSError:
                if stop.is_set():
                    return
                continue
            states[connection] = "new"
            threading.Thread(target=handle, args=(connection,), daemon=True).start()

    def handle(connection: socket.socket) -> None:
        received = b""
        try:
            is_last = False
            while not is_last:
                while b"\r\n\r\n" not in received:
                    data = connection.recv(HEAD_LIMIT_BYTES)
                    if not data or len(received) > HEAD_LIMIT_BYTES:
                        return
                    states[connection] = "busy"
                    received += data
                head, _, received = received.partition(b"\r\n\r\n")
                lines = head.lower().split(b"\r\n")
                is_old = lines[0].endswith(b"http/1.0")
                is_last = stop.is_set() or is_old or b"connection: close" in lines
                connection.sendall(
                    b"HTTP/1.1 200 OK\r\nContent-Type: text/plain; charset=utf-8\r\n"
                    + f"Content-Length: {len(body)}\r\n".encode()
                    + (b"Connection: close\r\n" if is_last else b"")
                    + b"\r\n"
                    + (b"" if head.startswith(b"HEAD") else body)
                )
                states[connection] = "idle"
        except ConnectionError:
            return
        finally:
            del states[connection]
            connection.close()

    server = socket.create_server((host, port), backlog=1024)
    acceptor = threading.Thread(target=accept, daemon=True)
    acceptor.start()
    print(f"{replica_name()}: serving on {host}:{port}", flush=True)
    signal.sigwait({signal.SIGTERM})
    stop.set()
    time.sleep(ACCEPT_S)
    server.shutdown(socket.SHUT_RDWR)
    acceptor.join()
    drain(states)
    print(f"{replica_name()}: drained", flush=True)


def drain(states: dict) -> None:
    """Close idle connections and wait for in-flight requests."""
    for closable, limit_s in (({"idle"}, FIRST_BYTE_S), ({"idle", "new"}, DRAIN_LIMIT_S)):
        for connection, state in states.copy().items():
            if state in closable:
                try:
                    # Requests that have already arrived are still served.
                    connection.shutdown(0)
                except OSError:  # The client closed it first.
                    continue
        deadline = time.monotonic() + limit_s
        while states and time.monotonic() < deadline:
            time.sleep(0.01)


def main(arguments: list[str]) -> int:
    """Parse the arguments, then serve or probe."""
    host, _, port = (arguments or [""])[-1].rpartition(":")
    if not host or not port.isdigit():
        print(__doc__, file=sys.stderr)
        return 2
    if arguments[0] == "--probe":
        return probe(host, int(port))
    serve(host, int(port))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

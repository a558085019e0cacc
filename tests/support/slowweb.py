"""A slow web server without graceful shutdown: it exits on SIGTERM even with requests in flight.

    python3 slowweb.py PORT SECONDS READY

Each response takes SECONDS. The file READY is created once the server is listening. Connections are
kept alive unless the client asks to close them.
"""

import os
import signal
import socket
import sys
import threading
import time


def handle(connection: socket.socket, after_s: float) -> None:
    slot, node = os.environ["SKEP_TASK_SLOT"], os.environ["SKEP_NODE_NAME"]
    body = f"slow.{slot} on {node}, version {os.environ.get('VERSION')}\n".encode()
    request = b""
    while b"close" not in request:
        request = b""
        while not request.endswith(b"\r\n\r\n"):
            data = connection.recv(4096)
            if not data:
                connection.close()
                return
            request += data
        time.sleep(after_s)
        connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
    connection.close()


def main() -> None:
    # As PID 1 in a container, the process would otherwise ignore the signal.
    signal.signal(signal.SIGTERM, lambda *_: os._exit(143))
    port, after_s, ready = int(sys.argv[1]), float(sys.argv[2]), sys.argv[3]
    server = socket.create_server((os.environ["SKEP_TASK_ADDRESS"], port), backlog=128)
    open(ready, "w").close()
    while True:
        connection, _ = server.accept()
        threading.Thread(target=handle, args=(connection, after_s), daemon=True).start()


if __name__ == "__main__":
    main()

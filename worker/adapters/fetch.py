"""A script that reads a URL from stdin, and writes the body of its response to stdout.

It runs without privileges in a task's network, using only the system's Python. It follows no
redirects and uses no proxy. The caller limits its run time and output. Its argument is the UID to
switch to if the task runs as root, which is the default in a local cluster that root has started.
"""

import base64
import codecs
import contextlib
import http.client
import os
import socket
import ssl
import sys
from urllib.parse import SplitResult, unquote_to_bytes, urlsplit


def _open_socket(host: str, port: int) -> socket.socket:
    # In the relay data plane, a task listens on a dedicated address instead of the loopback one.
    if host == "localhost" and (address := os.environ.get("SKEP_TASK_ADDRESS")):
        with contextlib.suppress(ConnectionRefusedError):
            return socket.create_connection((address, port))
    return socket.create_connection((host, port))


def _connect(url: SplitResult) -> http.client.HTTPConnection:
    host, is_https = url.hostname or "", url.scheme == "https"
    connection = http.client.HTTPConnection(host, url.port or (443 if is_https else 80))
    connection.sock = _open_socket(host, connection.port)
    if is_https:
        context = ssl.create_default_context()
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # It rejects many private CAs.
        connection.sock = context.wrap_socket(connection.sock, server_hostname=host)
    return connection


def main() -> None:
    """Fetch the URL. Exit with a message if the response is unsuccessful or incomplete."""
    if os.geteuid() == 0:
        codecs.lookup("idna")  # It loads lazily, and the new user may be unable to read it.
        os.setgroups(())
        os.setgid(int(sys.argv[1]))
        os.setuid(int(sys.argv[1]))
    url = urlsplit(sys.stdin.readline().strip())
    headers = {"Host": url.netloc.rpartition("@")[2], "User-Agent": "skep-autoscaler"}
    if url.username is not None:
        credentials = unquote_to_bytes(f"{url.username}:{url.password or ''}")
        headers["Authorization"] = f"Basic {base64.b64encode(credentials).decode()}"
    try:
        connection = _connect(url)
        target = (url.path or "/") + (f"?{url.query}" if url.query else "")
        connection.request("GET", target, headers=headers)
        response = connection.getresponse()
        if response.status != 200:
            sys.exit(f"HTTP status {response.status}")
        while chunk := response.read(16384):
            sys.stdout.buffer.write(chunk)
        if response.length:
            sys.exit("the response is incomplete")
    except (OSError, ValueError, http.client.HTTPException) as error:
        sys.exit(f"the request failed: {error}")


if __name__ == "__main__":
    main()

"""Runs under Wine as git.exe, docker.exe or ssh.exe, and has the test run the Linux program.

Wine can start a Linux program, but can neither wait for it nor connect it to a pipe.
"""

import json
import os
import socket
import sys

if __name__ == "__main__":
    name = os.path.basename(sys.argv[0]).removesuffix(".exe")
    with socket.create_connection(("127.0.0.1", int(os.environ["BRIDGE_PORT"]))) as connection:
        connection.sendall(json.dumps([name, *sys.argv[1:]]).encode() + b"\n")
        response = connection.makefile("rb")
        code, size = json.loads(response.readline())
        sys.stdout.buffer.write(response.read(size))
        sys.stderr.buffer.write(response.read())
    sys.exit(code)

#!/usr/bin/env bash
# By default, PHP-FPM's graceful stop kills the requests in flight.
#
# Version: PHP 8.2.37 (Debian 12).
#
# The manual page describes SIGQUIT as "graceful stop", and the official image uses it as its stop signal for that reason.
# The master forwards the signal to its workers, but waits only for `process_control_timeout` before it sends SIGTERM.
# That setting defaults to 0, which means no wait rather than no limit.
#
# This script requires Debian 12, and unpacks PHP in a temporary directory. It sends SIGQUIT during a request that takes
# three seconds. It fails unless the output is:
#
#   default: no response
#   process_control_timeout = 10s: finished
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"
apt-get -qq -o APT::Sandbox::User=root download php8.2-fpm libargon2-1 libsodium23 libxml2 libicu72 libapparmor1
for package in ./*.deb; do dpkg-deb --extract "$package" php; done
LD_LIBRARY_PATH=$(echo "$directory"/php/usr/lib/*-linux-gnu)
export LD_LIBRARY_PATH

cat >slow.php <<'PHP'
<?php
touch(__DIR__ . "/started");
for ($step = 0; $step < 30; $step++) usleep(100000);
echo "finished";
PHP
cat >try.py <<'PYTHON'
import signal
import socket
import struct
import subprocess
import time
from pathlib import Path

BEGIN, PARAMS, STDIN = 1, 4, 5


def record(kind, body=b""):
    return struct.pack(">BBHHxx", 1, kind, 1, len(body)) + body


def wait_for(name):
    deadline = time.monotonic() + 30
    while not Path(name).exists():
        assert time.monotonic() < deadline, name
        time.sleep(0.05)


variables = {"SCRIPT_FILENAME": str(Path("slow.php").resolve()), "REQUEST_METHOD": "GET"}
params = b"".join(bytes((len(name), len(value))) + (name + value).encode() for name, value in variables.items())
for setting in ("", "process_control_timeout = 10s"):
    pool = "[www]\nlisten = fpm.sock\npm = static\npm.max_children = 1\n"
    Path("fpm.conf").write_text(f"[global]\nerror_log = fpm.log\n{setting}\n{pool}")
    options = ("-n", "--nodaemonize", "--allow-to-run-as-root", "--prefix", Path.cwd(), "--fpm-config", "fpm.conf")
    command = ("php/usr/sbin/php-fpm8.2", *options)
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as server, socket.socket(socket.AF_UNIX) as client:
        try:
            wait_for("fpm.sock")
            client.connect("fpm.sock")
            client.sendall(record(BEGIN, b"\0\1" + bytes(6)) + record(PARAMS, params) + record(PARAMS) + record(STDIN))
            wait_for("started")
        finally:
            server.send_signal(signal.SIGQUIT)
        try:
            response = client.recv(4096)
        except ConnectionResetError:
            response = b""
    print(f"{setting or 'default'}: {'finished' if b'finished' in response else 'no response'}")
    Path("started").unlink()
PYTHON
seen=$(python3 try.py)
echo "$seen"
if [[ $seen != "$expected" ]]; then
    echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
    exit 1
fi

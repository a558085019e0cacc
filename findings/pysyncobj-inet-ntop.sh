#!/usr/bin/env bash
# Importing PySyncObj breaks socket.inet_ntop for the whole process, on every platform except Windows.
#
# Version: pysyncobj 0.3.17 from PyPI.
#
# The package includes an inet_ntop implementation for Windows, but patches it into the socket module on every platform.
# It patches inet_pton only on Windows. As a result, other code in the process can no longer format IP addresses. For
# example, pyroute2 logs an error for each interface address, and lists the interface without it. `_socket.inet_ntop` is
# unaffected, and can be used to restore the function.
#
# This script installs the package in a temporary directory. It fails unless the output is:
#
#   before  inet_ntop 192.0.2.1, inet_pton c0000201
#   after   inet_ntop TypeError, inet_pton c0000201
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --root-user-action ignore \
    --target "$folder" pysyncobj==0.3.17

seen=$(PYTHONPATH="$folder" python3 - <<'PYTHON'
import socket


def told():
    try:
        text = socket.inet_ntop(socket.AF_INET, bytes((192, 0, 2, 1)))
    except Exception as error:
        text = type(error).__name__
    return f"inet_ntop {text}, inet_pton {socket.inet_pton(socket.AF_INET, '192.0.2.1').hex()}"


print("before ", told())
import pysyncobj

print("after  ", told())
PYTHON
)
echo "$seen"
[[ $seen == "$expected" ]] || { echo "The behavior has changed. Expected:" "$expected" >&2; exit 1; }

#!/usr/bin/env bash
# Patroni does not recognize "unavailable" in the streaming errors of Debian 13's etcd, so it does not retry the request.
#
# Versions: Patroni 4.0.7 (PyPI), and etcd 3.5.16 from Debian 13's etcd-server, which this script downloads.
#
# Patroni reads the status of a streaming error from "grpc_code", but this etcd calls the field "code". The error then
# becomes Unknown instead of Unavailable, which is the one that makes Patroni try another member. Lease renewals are
# streaming calls. If an etcd member shuts down during one, the primary logs "failed to update leader lock" and stops
# PostgreSQL immediately, although its lease is valid and the other members have a quorum.
#
# This script stops etcd during a watch, which is also a streaming call, and passes the error to Patroni's parser. It
# fails unless the output is:
#
#   as sent by etcd   code 14: Unknown
#   with grpc_code    code 14: Unavailable
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
directory=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$directory"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --root-user-action ignore \
    --target "$directory" --no-warn-conflicts 'patroni[etcd3]==4.0.7' psycopg2-binary

# Unpack the Debian release's packages, including its libc. APT verifies their signatures.
mkdir -p "$directory"/apt/{lists,archives}/partial
touch "$directory/apt/status"
mirror=$(apt-get indextargets --format '$(ORIGIN) $(COMPONENT) $(REPO_URI)' 'Created-By: Packages' |
    awk '$1 == "Debian" && $2 == "main" { print $3; exit }')
keys=/usr/share/keyrings/debian-archive-keyring.gpg
echo "deb [signed-by=$keys] ${mirror:?no Debian APT source is configured} trixie main" >"$directory/apt/sources.list"
apt=(apt-get -qq -o Dir::Etc::SourceList="$directory/apt/sources.list" -o Dir::Etc::SourceParts=/dev/null
    -o Dir::State="$directory/apt" -o Dir::State::status="$directory/apt/status" -o Dir::Cache="$directory/apt"
    -o APT::Sandbox::User=root)
"${apt[@]}" update
(cd "$directory/apt" && "${apt[@]}" download etcd-server libc6)
for package in "$directory"/apt/*.deb; do
    dpkg-deb --extract "$package" "$directory/root"
done
libraries=$(dirname "$(find "$directory/root/usr/lib" -name libc.so.6)")
etcd=("$(find "$libraries" -name 'ld-linux*')" --library-path "$libraries" "$directory/root/usr/bin/etcd")

url=http://127.0.0.1:23791
"${etcd[@]}" --data-dir "$directory/data" --listen-client-urls $url --advertise-client-urls $url \
    --listen-peer-urls http://127.0.0.1:23801 2>/dev/null &
curl --silent --fail --retry 30 --retry-delay 1 --retry-all-errors --output /dev/null $url/health

actual=$(PYTHONPATH=$directory python3 - $url $! <<'PYTHON'
import json
import os
import signal
import sys
import urllib.request

from patroni.dcs.etcd3 import _raise_for_data

watch = urllib.request.urlopen(f"{sys.argv[1]}/v3/watch", b'{"create_request": {"key": "YQ=="}}', timeout=60)
watch.readline()
os.kill(int(sys.argv[2]), signal.SIGTERM)
error = json.loads(watch.readline())["error"]
for label, fields in (("as sent by etcd", error), ("with grpc_code", {**error, "grpc_code": error["code"]})):
    print(f"{label:17} code {error['code']}: {type(_raise_for_data({'error': fields})).__name__}")
PYTHON
)
echo "$actual"
[[ $actual == "$expected" ]]

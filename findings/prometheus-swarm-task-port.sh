#!/usr/bin/env bash
# Prometheus scrapes Swarm tasks on the published port, even on networks where only the target port is open.
#
# Versions: Prometheus 3.5.3 (Debian sid), which this script runs, and 2.42 (Debian 12).
#
# With `dockerswarm_sd_configs` and `role: tasks`, Prometheus creates a target for each task address. The target uses
# the service's published port instead of the port that the application listens on. For example, a task that listens on
# 8080 and is published on 8082 becomes `10.0.1.5:8082`. Docker forwards that port only on the task's address in the
# `ingress` network. On every network that Prometheus can share with the task, the connection is refused. As a
# workaround, rewrite the port with `relabel_configs`, as the second job in this script does.
#
# This script downloads Prometheus from Debian sid to a temporary directory, using the host's APT mirror, and emulates
# the Docker API for one task. It installs nothing on the host. It fails unless the output is:
#
#   as they are  10.0.1.5:8082
#   rewritten    10.0.1.5:8080
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
folder=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$folder"' EXIT

# Unpack the Debian release's packages, including its libc. APT verifies their signatures.
mkdir -p "$folder"/{lists,archives}/partial "$folder/root/usr"
touch "$folder/status"
mirror=$(apt-get indextargets --format '$(ORIGIN) $(COMPONENT) $(REPO_URI)' 'Created-By: Packages' |
    awk '$1 == "Debian" && $2 == "main" { print $3; exit }')
keys=/usr/share/keyrings/debian-archive-keyring.gpg
echo "deb [signed-by=$keys] ${mirror:?no Debian APT source is configured} sid main" >"$folder/sources.list"
apt=(apt-get -qq -o Dir::Etc::SourceList="$folder/sources.list" -o Dir::Etc::SourceParts=/dev/null
    -o Dir::State="$folder" -o Dir::State::status="$folder/status" -o Dir::Cache="$folder"
    -o APT::Sandbox::User=root)
"${apt[@]}" update
"${apt[@]}" install --yes --download-only --no-install-recommends prometheus >/dev/null
for name in bin lib lib64 sbin; do
    mkdir "$folder/root/usr/$name"
    ln -s "usr/$name" "$folder/root/$name"
done
for package in "$folder"/archives/*.deb; do
    dpkg-deb --fsys-tarfile "$package" | tar -x --keep-directory-symlink -C "$folder/root"
done
libraries=$(dirname "$(find "$folder/root/usr/lib" -name 'libc.so.6')")
prometheus=("$(find "$libraries/" -name 'ld-linux*')" --library-path "$libraries" "$folder/root/usr/bin/prometheus")
"${prometheus[@]}" --version 2>&1 | head -1

# Emulate the Docker API for a node with one task on the `back` network.
cat >"$folder/swarm.py" <<'SWARM'
import http.server, json, sys

SPEC = {"ContainerSpec": {"Image": "web:1"}}
PORT = {"Protocol": "tcp", "TargetPort": 8080, "PublishedPort": 8082, "PublishMode": "ingress"}
ANSWERS = {
    "_ping": "OK",
    "nodes": [{"ID": "n1", "Spec": {"Role": "manager", "Availability": "active"},
               "Description": {"Hostname": "n1"}, "Status": {"State": "ready", "Addr": "192.0.2.1"}}],
    "networks": [{"Id": "back", "Name": "back", "Scope": "swarm", "Driver": "overlay"}],
    "services": [{"ID": "s1", "Spec": {"Name": "web", "TaskTemplate": SPEC, "Mode": {"Replicated": {"Replicas": 1}}},
                  "Endpoint": {"Spec": {"Mode": "vip", "Ports": [PORT]}, "Ports": [PORT]}}],
    "tasks": [{"ID": "t1", "ServiceID": "s1", "NodeID": "n1", "Slot": 1, "Spec": SPEC, "DesiredState": "running",
               "Status": {"State": "running", "ContainerStatus": {"ContainerID": "c1"}, "PortStatus": {}},
               "NetworksAttachments": [{"Network": {"ID": "back"}, "Addresses": ["10.0.1.5/24"]}]}],
}


class Swarm(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        body = json.dumps(ANSWERS[self.path.partition("?")[0].split("/")[-1]]).encode()
        self.send_response(200)
        self.send_header("Api-Version", "1.41")
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body if self.command == "GET" else b"")

    do_HEAD = do_GET

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Swarm)
open(sys.argv[1], "w").write(str(server.server_port))
server.serve_forever()
SWARM
python3 "$folder/swarm.py" "$folder/port" &
until [[ -s $folder/port ]]; do sleep 0.1; done

source="dockerswarm_sd_configs: [{host: 'http://127.0.0.1:$(<"$folder/port")', role: tasks}]"
cat >"$folder/prometheus.yml" <<YAML
scrape_configs:
- job_name: as they are
  $source
- job_name: rewritten
  $source
  relabel_configs:
  - {source_labels: [__address__], regex: '(.+):\d+', replacement: '\$1:8080', target_label: __address__}
YAML
web=127.0.0.1:$(python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1])')
"${prometheus[@]}" --config.file="$folder/prometheus.yml" --storage.tsdb.path="$folder/data" \
    --web.listen-address="$web" 2>"$folder/log" &

cat >"$folder/targets.py" <<'TARGETS'
import json, sys

for each in sorted(json.load(sys.stdin)["data"]["activeTargets"], key=lambda each: each["scrapePool"]):
    print(f"{each['scrapePool']:12} {each['labels']['instance']}")
TARGETS
for _ in {1..60}; do
    seen=$(python3 - "$web" <<<'import sys, urllib.request as u
print(u.urlopen(f"http://{sys.argv[1]}/api/v1/targets").read().decode())' 2>/dev/null | python3 "$folder/targets.py" 2>/dev/null) || true
    [[ $(wc -l <<<"$seen") == 2 ]] && break
    sleep 0.5
done
echo "$seen"
if [[ $seen != "$expected" ]]; then
    echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
    exit 1
fi

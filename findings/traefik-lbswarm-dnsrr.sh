#!/usr/bin/env bash
# Traefik logs a fallback for Swarm services without a virtual IP, but does not route to them.
#
# Version: Traefik 3.7.1 (from conda-forge), which this script runs. Also observed with Docker 20.10.24.
#
# With the label `traefik.swarm.lbswarm=true`, Traefik sends requests to a service's virtual IP instead of its tasks. A
# service in `dnsrr` endpoint mode has no virtual IP. Traefik logs "Ignored dnsrr endpoint-mode not supported [...]
# Fallback to Traefik load balancing", but configures no servers for the service. The message is a warning, so the
# default log level hides it. Without the label, requests reach the service's tasks, so omit the label in this mode.
#
# This script installs Traefik with micromamba in a temporary directory, and emulates the Docker API for two such services. It
# installs nothing on the host. It fails unless the output is:
#
#   with the label      log: fallback, servers: none
#   without the label   servers: http://10.0.1.5:80
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
folder=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$folder"' EXIT
micromamba create --quiet --yes --prefix "$folder/env" --channel conda-forge traefik=3.7.1 >/dev/null

cat >"$folder/try.py" <<'PYTHON'
import http.server
import json
import pathlib
import socket
import subprocess
import sys
import threading
import time
import urllib.parse
import urllib.request

folder = pathlib.Path(sys.argv[1])


def service(name, **labels):
    labels = {key.replace("_", "."): value for key, value in labels.items()}
    labels[f"traefik.http.routers.{name}.rule"] = f"Path(`/{name}`)"
    labels[f"traefik.http.services.{name}.loadbalancer.server.port"] = "80"
    endpoint = {"Mode": "dnsrr"}
    return {"ID": name, "Spec": {"Name": name, "Labels": labels, "EndpointSpec": endpoint}, "Endpoint": {"Spec": endpoint}}


def task(service):
    network = {"ID": "net", "Spec": {"Name": "front"}}
    return {"ID": f"{service}1", "ServiceID": service, "NodeID": "n1", "Slot": 1, "DesiredState": "running",
            "Status": {"State": "running"}, "NetworksAttachments": [{"Network": network, "Addresses": ["10.0.1.5/24"]}]}


class Swarm(http.server.BaseHTTPRequestHandler):
    """Emulates the Docker API for a node with one task per service."""

    def do_GET(self):
        path, _, query = self.path.partition("?")
        filters = json.loads(urllib.parse.parse_qs(query).get("filters", ["{}"])[0])
        kind = path.split("/")[2] if path.startswith("/v1.") else path.strip("/")
        body = json.dumps({
            "_ping": "OK",
            "version": {"ApiVersion": "1.41", "Version": "20.10.24"},
            "services": [service("labelled", traefik_swarm_lbswarm="true"), service("plain")],
            "networks": [{"Id": "net", "Name": "front", "Scope": "swarm", "Driver": "overlay"}],
            "tasks": [task(each) for each in filters.get("service", ())],
            "nodes": {"ID": "n1", "Status": {"State": "ready", "Addr": "192.0.2.1"}},
        }[kind]).encode()
        self.send_response(200)
        self.send_header("Api-Version", "1.41")
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body if self.command == "GET" else b"")

    do_HEAD = do_GET

    def log_message(self, *_):
        pass


swarm = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Swarm)
threading.Thread(target=swarm.serve_forever, daemon=True).start()
with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as other:
    web, api = one.getsockname()[1], other.getsockname()[1]
log = folder / "log"
options = (f"--providers.swarm.endpoint=tcp://127.0.0.1:{swarm.server_port}", "--providers.swarm.refreshSeconds=1",
           f"--entryPoints.web.address=127.0.0.1:{web}", f"--entryPoints.traefik.address=127.0.0.1:{api}",
           "--api.insecure=true", "--log.level=WARN", "--global.checkNewVersion=false", "--global.sendAnonymousUsage=false")
with log.open("wb") as output:
    traefik = subprocess.Popen([str(folder / "env/bin/traefik"), *options], stdout=output, stderr=output)
found = {}
for _ in range(120):
    time.sleep(0.5)
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{api}/api/http/services") as answer:
            found = {each["name"]: each.get("loadBalancer", {}).get("servers") for each in json.load(answer)}
    except (OSError, ValueError):
        continue
    if "plain@swarm" in found:
        break
traefik.terminate()
traefik.wait()


def servers(name):
    return ", ".join(each["url"] for each in found.get(f"{name}@swarm") or ()) or "none"


said = "fallback" if "Fallback to Traefik load balancing" in log.read_text() else "nothing"
print(f"with the label      log: {said}, servers: {servers('labelled')}")
print(f"without the label   servers: {servers('plain')}")
PYTHON
seen=$(PYTHONPATH=$folder python3 "$folder/try.py" "$folder")
echo "$seen"
if [[ $seen != "$expected" ]]; then
    echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
    exit 1
fi

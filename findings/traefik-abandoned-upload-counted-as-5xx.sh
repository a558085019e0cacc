#!/usr/bin/env bash
# Traefik's metrics count an upload that its client abandons as a server error.
#
# Versions: Traefik 3.7.1 (conda-forge).
#
# Traefik has the status 499 for a client that leaves. If the client leaves in the middle of the body, it races between 499 and
# a 5xx status, although the server has done nothing wrong. An alert on a service's 5xx rate therefore also fires for clients
# with poor connections.
#
# This script abandons 50 uploads to a server that only reads. It fails unless the output is:
#
#   counted: 50
#   some with a 5xx status: True
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
micromamba create --quiet --yes --prefix "$directory/env" --channel conda-forge traefik=3.7.1 >/dev/null

seen=$(cd "$directory" && timeout 120 python3 - <<'PYTHON'
import atexit, json, re, socket, subprocess, time, urllib.request

def find_port():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]

def read_metrics():
    try:
        return urllib.request.urlopen(f"http://127.0.0.1:{metrics}/metrics").read().decode()
    except OSError:
        return ""

server = socket.create_server(("127.0.0.1", 0))
web, metrics = find_port(), find_port()
router = {"rule": "PathPrefix(`/`)", "service": "app", "entryPoints": ["web"]}
service = {"loadBalancer": {"servers": [{"url": f"http://127.0.0.1:{server.getsockname()[1]}"}]}}
ready = {"rule": "Path(`/ready`)", "priority": 100, "service": "ping@internal", "entryPoints": ["web"]}
with open("routes.yml", "w") as file:
    json.dump({"http": {"routers": {"app": router, "ready": ready}, "services": {"app": service}}}, file)
traefik = subprocess.Popen(
    ["env/bin/traefik", f"--entryPoints.web.address=127.0.0.1:{web}", f"--entryPoints.metrics.address=127.0.0.1:{metrics}",
     "--metrics.prometheus.entryPoint=metrics", "--ping.entryPoint=metrics", "--providers.file.filename=routes.yml",
     "--global.checkNewVersion=false"],
    stdout=subprocess.DEVNULL,
)
atexit.register(traefik.kill)
while True:
    try:
        urllib.request.urlopen(f"http://127.0.0.1:{web}/ready")
        break
    except OSError:
        time.sleep(0.1)

for _ in range(50):
    with socket.create_connection(("127.0.0.1", web)) as client:
        client.sendall(b"POST / HTTP/1.1\r\nHost: app\r\nContent-Length: 100\r\n\r\npart")
        upstream, _ = server.accept()
        upstream.recv(4096)
    with upstream:
        while upstream.recv(4096):
            pass

counts = {}
while sum(counts.values()) < 50:
    time.sleep(0.1)
    counts = {code: int(n) for code, n in re.findall(r'traefik_service_requests_total\{code="(\d+)".* (\d+)', read_metrics())}
print("counted:", sum(counts.values()))
print("some with a 5xx status:", any(code.startswith("5") for code in counts))
PYTHON
)
echo "$seen"
if [[ $seen != "$expected" ]]; then
    echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
    exit 1
fi

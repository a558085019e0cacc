#!/usr/bin/env bash
# A Traefik service with a weight of 5% gets no requests at all if unrelated routes change often enough.
#
# Version: Traefik 3.7.1 (conda-forge).
#
# Weighted round robin follows a fixed schedule that reaches the light service last, and every configuration change
# restarts it. On a quiet site in a busy cluster, a canary is therefore never tested.
#
# This script sends 300 requests to services with the weights 95 and 5. It then repeats this, but changes an unrelated
# route after every 10 requests. It fails unless the output is:
#
#   without changes: 15 of 300
#   with changes: 0 of 300
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
micromamba create --quiet --yes --prefix "$directory/env" --channel conda-forge traefik=3.7.1 >/dev/null

seen=$(cd "$directory" && timeout 120 python3 - <<'PYTHON'
import atexit, http.client, http.server, json, os, socket, subprocess, threading, time


class Backend(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response_only(self.server.status)
        self.end_headers()


def serve(status):
    server = http.server.HTTPServer(("127.0.0.1", 0), Backend)
    server.status = status
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return {"loadBalancer": {"servers": [{"url": f"http://127.0.0.1:{server.server_port}"}]}}


def get(path):
    connection = http.client.HTTPConnection("127.0.0.1", port)
    try:
        connection.request("GET", path)
    except ConnectionError:
        return 0
    return connection.getresponse().status


def count_canary_responses(other_path, requests):
    routers = {"site": {"rule": "Path(`/`)", "service": "split"},
               "other": {"rule": f"Path(`{other_path}`)", "service": "stable"}}
    with open("next", "w") as file:
        json.dump({"http": {"routers": routers, "services": services}}, file)
    os.replace("next", "routes/all.yml")
    while get(other_path) != 200:
        time.sleep(0.01)
    return sum(get("/") == 201 for _ in range(requests))


weights = [{"name": "stable", "weight": 95}, {"name": "canary", "weight": 5}]
services = {"stable": serve(200), "canary": serve(201), "split": {"weighted": {"services": weights}}}
with socket.create_server(("127.0.0.1", 0)) as unused:
    port = unused.getsockname()[1]
os.mkdir("routes")
command = ["env/bin/traefik", "--providers.file.directory=routes", f"--entryPoints.web.address=127.0.0.1:{port}",
           "--providers.providersThrottleDuration=10ms", "--global.checkNewVersion=false"]
atexit.register(subprocess.Popen(command, stdout=subprocess.DEVNULL).kill)
count_canary_responses("/startup", 0)
print("without changes:", count_canary_responses("/first", 300), "of 300")
print("with changes:", sum(count_canary_responses(f"/{number}", 10) for number in range(30)), "of 300")
PYTHON
)
echo "$seen"
if [[ $seen != "$expected" ]]; then
    echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
    exit 1
fi

#!/usr/bin/env bash
# Traefik's metrics count a successful gRPC call with code 2 (UNKNOWN), and a failed stream with the same code.
#
# Versions: Traefik 3.7.1 (conda-forge), grpcio 1.83.2.
#
# The `code` label has the call's status only if the server fails before it sends a message. An alert on a nonzero code
# therefore fires for every call, and an alert that ignores code 2 misses the errors in streams.
#
# This script makes three calls through separate routers. It fails unless the output is:
#
#   success: the client sees OK, the metric has code 2
#   early: the client sees INTERNAL, the metric has code 13
#   late: the client sees INTERNAL, the metric has code 2
set -euo pipefail

# grpcio 1.83.2 has no wheel for Python 3.15.
python=/usr/bin/python3

expected=$(sed -n 's/^#   //p' "$0")
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
micromamba create --quiet --yes --prefix "$directory/env" --channel conda-forge traefik=3.7.1 >/dev/null
python3 -m pip --python "$python" install --only-binary :all: --quiet --disable-pip-version-check \
    --root-user-action ignore --target "$directory" grpcio==1.83.2

seen=$(cd "$directory" && timeout 120 "$python" - <<'PYTHON'
import atexit, concurrent.futures, json, re, socket, subprocess, time, urllib.request

import grpc

CASES = ("success", "early", "late")


def respond(request, context):
    if request != b"early":
        yield b"message"
    if request != b"success":
        context.abort(grpc.StatusCode.INTERNAL, "failed")


def wait_for(path, pattern):
    while True:
        try:
            text = urllib.request.urlopen(f"http://{address}{path}").read().decode()
        except OSError:
            text = ""
        if match := re.search(pattern, text):
            return match
        time.sleep(0.05)


methods = dict.fromkeys(CASES, grpc.unary_stream_rpc_method_handler(respond))
server = grpc.server(concurrent.futures.ThreadPoolExecutor(), [grpc.method_handlers_generic_handler("app", methods)])
backend = {"loadBalancer": {"servers": [{"url": f"h2c://127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"}]}}
routers = {case: {"rule": f"Path(`/app/{case}`)", "service": "app"} for case in CASES}
routers["metrics"] = {"rule": "Path(`/metrics`)", "service": "prometheus@internal"}
with open("routes.yml", "w") as file:
    json.dump({"http": {"routers": routers, "services": {"app": backend}}}, file)
with socket.create_server(("127.0.0.1", 0)) as unused:
    address = f"127.0.0.1:{unused.getsockname()[1]}"
command = ["env/bin/traefik", "--providers.file.filename=routes.yml", f"--entryPoints.web.address={address}",
           "--metrics.prometheus.manualRouting", "--metrics.prometheus.addRoutersLabels", "--global.checkNewVersion=false"]
atexit.register(subprocess.Popen(command, stdout=subprocess.DEVNULL).kill)
server.start()
wait_for("/metrics", "traefik")
with grpc.insecure_channel(address) as channel:
    for case in CASES:
        call = channel.unary_stream(f"/app/{case}")(case.encode())
        try:
            list(call)
        except grpc.RpcError:
            pass
        code = wait_for("/metrics", rf'router_requests_total.code="(\d+)".*router="{case}@')[1]
        print(f"{case}: the client sees {call.code().name}, the metric has code {code}")
server.stop(0)
PYTHON
)
echo "$seen"
if [[ $seen != "$expected" ]]; then
    echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
    exit 1
fi

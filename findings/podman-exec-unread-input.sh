#!/usr/bin/env bash
# Podman can drop the end of an exec's output, and still report exit code 0, if the process leaves input unread.
#
# Versions: 5.4.2 (Debian 13, 5.4.2+ds1-2+b2), which this script runs, and 5.8.6 (Debian sid).
#
# The process reads one line of a long input, writes 250,000 bytes and exits. A client of the Docker-compatible API that
# keeps sending while it reads receives fewer bytes in some of the tries. With an input of one line, it receives all of
# them. The loss depends on timing, so the script tries up to 200 times. Skep documents it as a limitation.
#
# This script requires root. It downloads Podman to a temporary directory, using the host's APT mirror, and installs
# nothing on the host. It fails unless the output is:
#
#   all input read: complete output in 30 tries
#   input left unread: truncated output, exit code 0
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT

# Unpack the Debian release's packages, including its libc. APT verifies their signatures.
mkdir -p "$folder"/{lists,archives}/partial "$folder/root/usr"
touch "$folder/status"
mirror=$(apt-get indextargets --format '$(ORIGIN) $(COMPONENT) $(REPO_URI)' 'Created-By: Packages' |
    awk '$1 == "Debian" && $2 == "main" { print $3; exit }')
keys=/usr/share/keyrings/debian-archive-keyring.gpg
echo "deb [signed-by=$keys] ${mirror:?no Debian APT source is configured} trixie main" >"$folder/sources.list"
apt=(apt-get -qq -o Dir::Etc::SourceList="$folder/sources.list" -o Dir::Etc::SourceParts=/dev/null
    -o Dir::State="$folder" -o Dir::State::status="$folder/status" -o Dir::Cache="$folder"
    -o APT::Sandbox::User=root)
"${apt[@]}" update
"${apt[@]}" install --yes --download-only --no-install-recommends \
    podman=5.4.2+ds1-2+b2 runc=1.1.15+ds1-2+b4 conmon=2.1.12-4 netavark=1.14.0-2 \
    busybox-static=1:1.37.0-6+b9 >/dev/null
for name in bin lib lib64 sbin; do
    mkdir "$folder/root/usr/$name"
    ln -s "usr/$name" "$folder/root/$name"
done
for package in "$folder"/archives/*.deb; do
    dpkg-deb --fsys-tarfile "$package" | tar -x --keep-directory-symlink -C "$folder/root"
done

# Keep Podman from reading /etc/containers and from writing to /var and /run.
mkdir -p "$folder/.config/containers" "$folder/image"
echo '{"default": [{"type": "insecureAcceptAnything"}]}' >"$folder/.config/containers/policy.json"
cat >"$folder/containers.conf" <<EOF
[containers]
default_ulimits = []
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "none"
tmp_dir = "$folder/tmp"
[network]
network_config_dir = "$folder/networks"
EOF
printf '[storage]\ndriver = "vfs"\ngraphroot = "%s/data"\nrunroot = "%s/run"\n' "$folder" "$folder" \
    >"$folder/storage.conf"
cp "$folder/root/usr/bin/busybox" "$folder/image"

cat >"$folder/client.py" <<'EOF'
import contextlib, json, socket, struct, sys, threading

SIZE = 250_000


def request(method, path, body, headers=""):
    """Send a request, and return the socket and a reader that is positioned after the response's headers."""
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(sys.argv[1])
    text = json.dumps(body)
    headers += f"Content-Type: application/json\r\nContent-Length: {len(text)}\r\n"
    connection.sendall(f"{method} /v1.41{path} HTTP/1.0\r\n{headers}\r\n{text}".encode())
    reader = connection.makefile("rb")
    while reader.readline().strip():
        pass
    return connection, reader


def send(connection, data):
    with contextlib.suppress(OSError):
        connection.sendall(data)


def run(lines):
    """Return the number of bytes of stdout, and the exit code."""
    command = ["/busybox", "sh", "-c", f"read line; /busybox head -c {SIZE} /dev/zero"]
    options = {"Cmd": command, "AttachStdin": True, "AttachStdout": True, "AttachStderr": True}
    path = "/exec/" + json.load(request("POST", "/containers/one/exec", options)[1])["Id"]
    connection, reader = request("POST", f"{path}/start", {}, "Connection: Upgrade\r\nUpgrade: tcp\r\n")
    threading.Thread(target=send, args=(connection, b"y\n" * lines), daemon=True).start()
    size = 0
    with contextlib.suppress(ConnectionResetError):
        while header := reader.read(8):
            stream, length = struct.unpack(">B3xI", header)
            size += len(reader.read(length)) * (stream == 1)
    while (state := json.load(request("GET", f"{path}/json", {})[1]))["Running"]:
        pass
    return size, state["ExitCode"]


if all(run(1) == (SIZE, 0) for _ in range(30)):
    print("all input read: complete output in 30 tries")
for _ in range(200):
    size, code = run(8 << 20)
    if size < SIZE:
        print(f"input left unread: truncated output, exit code {code}")
        break
EOF

ask() {
    curl --silent --show-error --fail --unix-socket "$folder/podman.sock" --header 'Content-Type: application/json' \
        --output /dev/null "http://podman/v1.41$1" "${@:2}"
}
try() {
    mount -t overlay -o "lowerdir=$folder/root/usr:/usr" finding /usr
    podman --version
    podman system service --time=0 "unix://$folder/podman.sock" 2>"$folder/log" &
    trap 'podman rm --all --force --time 0 >/dev/null; kill $!; wait' EXIT
    until ask /_ping 2>/dev/null; do
        kill -0 $! || { cat "$folder/log"; return 1; }
        sleep 0.1
    done
    tar --create --directory "$folder/image" busybox | ask '/images/create?fromSrc=-&repo=busybox&tag=1' --data-binary @-
    ask '/containers/create?name=one' \
        --data '{"Image": "busybox:1", "Cmd": ["/busybox", "sleep", "600"], "HostConfig": {"NetworkMode": "none"}}'
    ask /containers/one/start --request POST
    python3 "$folder/client.py" "$folder/podman.sock"
}
export -f try ask
export folder HOME="$folder" XDG_CONFIG_HOME="$folder/.config" PODMAN_IGNORE_CGROUPSV1_WARNING=1
export CONTAINERS_CONF="$folder/containers.conf" CONTAINERS_STORAGE_CONF="$folder/storage.conf"
seen=$(unshare --mount bash -euc try)
echo "$seen"
if [[ $(tail -n +2 <<<"$seen") != "$expected" ]]; then
    echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
    exit 1
fi

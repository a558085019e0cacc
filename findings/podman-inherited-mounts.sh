#!/usr/bin/env bash
# Podman's Docker-compatible API lists the volumes that a container inherits with VolumesFrom, but not the bind mounts.
#
# Version: 5.4.2 (Debian 13, 5.4.2+ds1-2+b2). 5.8.6 (Debian sid) was seen to omit an inherited bind mount too.
#
# Docker lists inherited mounts in GET /containers/json like any others. With Podman, a client that looks there for the
# users of a directory misses such a container. Skep reads the kernel's mount table instead.
#
# This script requires root. It downloads Podman to a temporary directory, using the host's APT mirror, and installs
# nothing on the host. It creates containers without starting them. It fails unless the output is:
#
#   /first lists ['/bind', '/volume']
#   /second lists ['/volume']
#   /second has ['/bind', '/volume']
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
    podman=5.4.2+ds1-2+b2 runc=1.1.15+ds1-2+b4 conmon=2.1.12-4 netavark=1.14.0-2 >/dev/null
for name in bin lib lib64 sbin; do
    mkdir "$folder/root/usr/$name"
    ln -s "usr/$name" "$folder/root/$name"
done
for package in "$folder"/archives/*.deb; do
    dpkg-deb --fsys-tarfile "$package" | tar -x --keep-directory-symlink -C "$folder/root"
done

# Keep Podman from reading /etc/containers and from writing to /var and /run.
mkdir -p "$folder/.config/containers"
echo '{"default": [{"type": "insecureAcceptAnything"}]}' >"$folder/.config/containers/policy.json"
printf '[engine]\nruntime = "runc"\ntmp_dir = "%s/tmp"\n' "$folder" >"$folder/containers.conf"
printf '[storage]\ndriver = "vfs"\ngraphroot = "%s/data"\nrunroot = "%s/run"\n' "$folder" "$folder" \
    >"$folder/storage.conf"

ask() {
    curl --silent --show-error --unix-socket "$folder/podman.sock" --header 'Content-Type: application/json' \
        --request "$1" "http://podman/v1.41$2" "${@:3}"
}
show() {
    ask GET '/containers/json?all=1' | python3 -c '
import json, sys
for container in sorted(json.load(sys.stdin), key=lambda container: container["Names"]):
    print(container["Names"][0], "lists", sorted(mount["Destination"] for mount in container["Mounts"]))'
}
try() {
    mount -t overlay -o "lowerdir=$folder/root/usr:/usr" finding /usr
    podman --version
    podman system service --time=0 "unix://$folder/podman.sock" 2>"$folder/log" &
    trap 'kill $!; wait' EXIT
    until ask GET /_ping >/dev/null 2>&1; do
        kill -0 $! || { cat "$folder/log"; return 1; }
        sleep 0.1
    done
    tar --create --files-from /dev/null | ask POST '/images/create?fromSrc=-&repo=empty&tag=1' --data-binary @- >/dev/null
    mkdir "$folder/files"
    ask POST /containers/create?name=first --output /dev/null --fail --data '{"Image": "empty:1", "Cmd": ["true"],
        "HostConfig": {"NetworkMode": "none", "Binds": ["data:/volume", "'"$folder"'/files:/bind"]}}'
    ask POST /containers/create?name=second --output /dev/null --fail --data '{"Image": "empty:1", "Cmd": ["true"],
        "HostConfig": {"NetworkMode": "none", "VolumesFrom": ["first"]}}'
    show
    # Podman's own record of the container shows that it has both mounts.
    python3 -c '
import json, sqlite3, sys
(text,) = sqlite3.connect(sys.argv[1]).execute("SELECT JSON FROM ContainerConfig WHERE Name = ?", ["second"]).fetchone()
config = json.loads(text)
binds = [mount["destination"] for mount in config["spec"]["mounts"] if mount["type"] == "bind"]
print("/second has", binds + [volume["dest"] for volume in config["namedVolumes"]])' "$folder/data/db.sql"
}
export -f try ask show
export folder HOME="$folder" XDG_CONFIG_HOME="$folder/.config" PODMAN_IGNORE_CGROUPSV1_WARNING=1
export CONTAINERS_CONF="$folder/containers.conf" CONTAINERS_STORAGE_CONF="$folder/storage.conf"
seen=$(unshare --mount bash -euc try)
echo "$seen"
if [[ $(tail -n +2 <<<"$seen") != "$expected" ]]; then
    echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
    exit 1
fi

#!/usr/bin/env bash
# Podman's Docker-compatible API extracts an archive into a directory that does not exist.
#
# Versions: 5.4.2 (Debian 13, 5.4.2+ds1-2+b2), which this script runs, and 5.8.6 (Debian sid).
#
# Docker responds to PUT /containers/{id}/archive with 404 if the destination is missing. Podman creates the directory
# and responds with 200, so a client that relies on the status to detect a mistyped path reports success.
#
# This script requires root. It downloads Podman to a temporary directory, using the host's APT mirror, and installs
# nothing on the host. It does not start the container. It fails unless the output is:
#
#   HEAD /missing: 404
#   PUT /missing: 200
#   HEAD /missing/file: 200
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
mkdir -p "$folder/.config/containers" "$folder/image"
echo '{"default": [{"type": "insecureAcceptAnything"}]}' >"$folder/.config/containers/policy.json"
printf '[engine]\nruntime = "runc"\ntmp_dir = "%s/tmp"\n[network]\nnetwork_config_dir = "%s/networks"\n' \
    "$folder" "$folder" >"$folder/containers.conf"
printf '[storage]\ndriver = "vfs"\ngraphroot = "%s/data"\nrunroot = "%s/run"\n' "$folder" "$folder" \
    >"$folder/storage.conf"
touch "$folder/image/file"

ask() {
    curl --silent --show-error --unix-socket "$folder/podman.sock" --header 'Content-Type: application/json' \
        "http://podman/v1.41$1" "${@:2}"
}
show() {
    ask "/containers/one/archive?path=$2" --output /dev/null --write-out "$1 $2: %{http_code}\n" "${@:3}"
}
try() {
    mount -t overlay -o "lowerdir=$folder/root/usr:/usr" finding /usr
    podman --version
    podman system service --time=0 "unix://$folder/podman.sock" 2>"$folder/log" &
    trap 'kill $!; wait' EXIT
    until ask /_ping >/dev/null 2>&1; do
        kill -0 $! || { cat "$folder/log"; return 1; }
        sleep 0.1
    done
    tar --create --directory "$folder/image" file |
        ask '/images/create?fromSrc=-&repo=files&tag=1' --data-binary @- --output /dev/null --fail
    ask '/containers/create?name=one' --output /dev/null --fail \
        --data '{"Image": "files:1", "Cmd": ["true"], "HostConfig": {"NetworkMode": "none"}}'
    show HEAD /missing --head
    tar --create --directory "$folder/image" file | show PUT /missing --request PUT --data-binary @-
    show HEAD /missing/file --head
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

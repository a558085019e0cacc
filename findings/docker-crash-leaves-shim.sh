#!/usr/bin/env bash
# If dockerd is killed while it starts a container, the container's shim keeps running after the container is removed.
#
# Versions: Docker 20.10.24 and containerd 1.6.20 (Debian 12), which this script runs.
#
# To kill dockerd at the same point in every run, the script wraps the shim: the signal is sent once the shim is running,
# and before containerd has learned its address.
#
# This script requires root and a static busybox. It downloads Docker from Debian 12 to a temporary directory, and
# installs nothing on the host. It starts a separate engine in private namespaces. It fails unless the output is:
#
#   normal start   containers=0 shims=0
#   killed         containers=0 shims=1

set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT

# Unpack the Debian release's packages, including its libc. APT verifies their signatures.
mkdir -p "$folder"/{lists,archives}/partial "$folder"/{root/usr,image}
touch "$folder/status"
# shellcheck disable=SC2016
mirror=$(apt-get indextargets --format '$(ORIGIN) $(COMPONENT) $(REPO_URI)' 'Created-By: Packages' |
    awk '$1 == "Debian" && $2 == "main" { print $3; exit }')
keys=/usr/share/keyrings/debian-archive-keyring.gpg
echo "deb [signed-by=$keys] ${mirror:?no Debian APT source is configured} bookworm main" >"$folder/sources.list"
apt=(apt-get -qq -o Dir::Etc::SourceList="$folder/sources.list" -o Dir::Etc::SourceParts=/dev/null
    -o Dir::State="$folder" -o Dir::State::status="$folder/status" -o Dir::Cache="$folder"
    -o APT::Sandbox::User=root)
"${apt[@]}" update
"${apt[@]}" install --yes --download-only --no-install-recommends 'docker.io=20.10.24*' 'containerd=1.6.20*' runc >/dev/null
for name in bin lib lib64 sbin; do
    mkdir "$folder/root/usr/$name"
    ln -s "usr/$name" "$folder/root/$name"
done
for package in "$folder"/archives/*.deb; do
    dpkg-deb --fsys-tarfile "$package" | tar -x --keep-directory-symlink -C "$folder/root"
done

cp "$(command -v busybox)" "$folder/image/busybox"
mkdir "$folder/wrappers"
cat >"$folder/wrappers/containerd-shim-runc-v2" <<'SCRIPT'
#!/bin/sh
/usr/bin/containerd-shim-runc-v2 "$@" || exit
if [ -e /run/armed ]; then
    rm /run/armed
    kill -KILL "$(cat /run/docker.pid)"
    sleep 1
fi
SCRIPT
chmod +x "$folder/wrappers/containerd-shim-runc-v2"

cat >"$folder/run.sh" <<'SCRIPT'
set -eu
mount -t overlay -o "lowerdir=$1/root/usr:/usr" overlay /usr
mount -t tmpfs tmpfs /run
export PATH=$1/wrappers:/usr/sbin:/usr/bin DOCKER_HOST=unix:///run/docker.sock DOCKER_CONFIG=$1
containerd --config /dev/null --root "$1/containerd" 2>"$1/containerd.log" &
start() {
    rm -f /run/docker.pid
    dockerd --data-root "$1/data" --containerd /run/containerd/containerd.sock --iptables=false --bridge=none \
        2>>"$1/dockerd.log" &
    for _ in $(seq 150); do
        docker info >/dev/null 2>&1 && break
        sleep 0.2
    done
}
show() {
    docker rm --force idle >/dev/null
    sleep 5
    echo "containers=$(docker ps -aq | wc -l) shims=$(grep -lsz '^/usr/bin/containerd-shim' /proc/[0-9]*/cmdline | wc -l)"
}
start "$1"
tar -C "$1/image" -c . | docker import - idle >/dev/null
docker run --detach --name idle --network none idle /busybox sleep 600 >/dev/null
echo "normal start   $(show)"
touch /run/armed
docker run --detach --name idle --network none idle /busybox sleep 600 >/dev/null 2>&1 || true
start "$1"
echo "killed         $(show)"
SCRIPT
seen=$(unshare --mount --net --pid --fork --mount-proc sh "$folder/run.sh" "$folder")
echo "$seen"
if [[ $seen != "$expected" ]]; then
    echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
    exit 1
fi

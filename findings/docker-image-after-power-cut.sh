#!/usr/bin/env bash
# After a power cut, Docker lists an image that it had just stored, but cannot create a container from it.
#
# Versions: Docker 20.10.24 (Debian 12), with overlay2 on ext4.
#
# Docker syncs its records of an image, but not the files of the layers, which can therefore be empty after the next
# boot. Loading the image again does not help, because Docker believes that it has it. Remove the image first.
#
# This script requires root, Docker and a static busybox. It starts a separate engine in private namespaces, on a loop
# device, and simulates the power cut by shutting that file system down. It fails unless the output is:
#
#   listed             sample
#   after the cut      fails
#   loaded again       fails
#   removed and loaded works

set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
mkdir "$folder"/{disk,image}
cp "$(command -v busybox)" "$folder/image/busybox"
echo '{}' >"$folder/daemon.json"
mkfs.ext4 -q "$folder/disk.img" 256M >/dev/null

cat >"$folder/boot.sh" <<'SCRIPT'
set -eu
cd "$1"
mount -t tmpfs tmpfs /run
mount -o loop disk.img disk
export PATH=/usr/sbin:/usr/bin DOCKER_HOST=unix:///run/docker.sock DOCKER_CONFIG=$1
dockerd --data-root "$1/disk/data" --config-file daemon.json --iptables=false --bridge=none 2>dockerd.log &
for _ in $(seq 150); do
    docker info >/dev/null 2>&1 && break
    sleep 0.2
done
try() {
    docker run --rm --network none sample /busybox true 2>/dev/null && echo works || echo fails
}
if [ "$2" = first ]; then
    sync --file-system disk
    tar -C image -c . | docker import - sample >/dev/null
    docker save sample >sample.tar
    # FS_IOC_SHUTDOWN with EXT4_GOING_FLAGS_NOLOGFLUSH.
    python3 -c 'import fcntl, os, struct; fcntl.ioctl(os.open("disk", 0), 0x8004587D, struct.pack("I", 2))'
else
    echo "listed             $(docker images --format '{{.Repository}}')"
    echo "after the cut      $(try)"
    docker load <sample.tar >/dev/null
    echo "loaded again       $(try)"
    docker rmi --force sample >/dev/null
    docker load <sample.tar >/dev/null
    echo "removed and loaded $(try)"
fi
SCRIPT
boot() {
    unshare --mount --net --pid --fork --mount-proc sh "$folder/boot.sh" "$folder" "$1"
    while [[ -n $(losetup --associated "$folder/disk.img") ]]; do sleep 0.1; done
}
boot first
seen=$(boot second)
echo "$seen"
if [[ $seen != "$expected" ]]; then
    echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
    exit 1
fi

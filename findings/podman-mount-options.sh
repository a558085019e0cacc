#!/usr/bin/env bash
# Podman's Docker-compatible API silently ignores mount options.
#
# Versions: 5.4.2 (Debian 13, 5.4.2+ds1-2+b2), which this script runs, and 5.8.6 (Debian sid).
#
# Docker clients specify volumes in HostConfig.Mounts of POST /containers/create. If a volume does not exist, Docker
# creates it with the driver, driver options and labels in VolumeOptions. Podman creates a plain local volume instead,
# so a service that requests an NFS share writes to the local disk. The same options work if the volume is first created
# with POST /volumes/create.
#
# A tmpfs mount that has SizeBytes but no Mode gets mode 000, so only root can use it. Docker uses 1777.
#
# This script requires root. It downloads Podman to a temporary directory, using the host's APT mirror, and installs
# nothing on the host. It creates a container without starting it. It fails unless the output is:
#
#   volume, by /containers/create   labels {}, options {}
#   volume, by /volumes/create      labels {"team":"web"}, options {"device":":/data","o":"addr=192.0.2.1","type":"nfs"}
#   tmpfs with a size and no mode   size=1048576,mode=0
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
    printf '%-31s ' "$1"
    ask GET "/volumes/$2" | python3 -c '
import json, sys
volume = json.load(sys.stdin)
labels, options = (json.dumps(volume[key], separators=(",", ":")) for key in ("Labels", "Options"))
print(f"labels {labels}, options {options}")'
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
    options='{"type": "nfs", "device": ":/data", "o": "addr=192.0.2.1"}'
    ask POST /containers/create?name=one --output /dev/null --fail --data '{"Image": "empty:1", "Cmd": ["true"],
        "HostConfig": {"NetworkMode": "none", "Mounts": [
            {"Type": "volume", "Source": "first", "Target": "/data", "VolumeOptions": {
                "Labels": {"team": "web"}, "DriverConfig": {"Name": "local", "Options": '"$options"'}}},
            {"Type": "tmpfs", "Target": "/memory", "TmpfsOptions": {"SizeBytes": 1048576}}]}}'
    ask POST /volumes/create --output /dev/null --fail --data '{"Name": "second", "Labels": {"team": "web"},
        "Driver": "local", "DriverOpts": '"$options"'}'
    show 'volume, by /containers/create' first
    show 'volume, by /volumes/create' second
    printf '%-31s ' 'tmpfs with a size and no mode'
    ask GET /containers/one/json | python3 -c '
import json, sys
options = json.load(sys.stdin)["HostConfig"]["Tmpfs"]["/memory"].split(",")
print(",".join(option for option in options if "=" in option))'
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

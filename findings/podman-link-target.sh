#!/usr/bin/env bash
# Podman's Docker-compatible API reports a link target for files that are not links.
#
# Versions: 5.4.2 (Debian 13, 5.4.2+ds1-2+b2), which this script runs, and 5.8.6 (Debian sid).
#
# HEAD /containers/{id}/archive describes a file in the X-Docker-Container-Path-Stat header. Docker leaves `linkTarget`
# empty unless the file is a symbolic link. Podman sets it to the file's own path, so a client that follows targets
# until it finds an empty one loops forever. Both engines report the correct file type in `mode`.
#
# This script requires root. It downloads Podman to a temporary directory, using the host's APT mirror, and installs
# nothing on the host. It queries the files of a container without starting it. It fails unless the output is:
#
#   /file: is a link: no, linkTarget: "/file"
#   /link: is a link: yes, linkTarget: "/file"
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
ln -s file "$folder/image/link"

ask() {
    curl --silent --show-error --unix-socket "$folder/podman.sock" --header 'Content-Type: application/json' \
        "http://podman/v1.41$1" "${@:2}"
}
show() {
    echo -n "$1: "
    ask "/containers/one/archive?path=$1" --head | python3 -c '
import base64, json, re, sys
found = re.search(r"(?i)^X-Docker-Container-Path-Stat: (\S+)", sys.stdin.read(), re.MULTILINE)
stat = json.loads(base64.b64decode(found[1]))
is_link = "yes" if stat["mode"] & 1 << 27 else "no"
print("is a link: %s, linkTarget: %s" % (is_link, json.dumps(stat["linkTarget"])))'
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
    tar --create --directory "$folder/image" file link |
        ask '/images/create?fromSrc=-&repo=files&tag=1' --data-binary @- --output /dev/null --fail
    ask '/containers/create?name=one' --output /dev/null --fail \
        --data '{"Image": "files:1", "Cmd": ["true"], "HostConfig": {"NetworkMode": "none"}}'
    show /file
    show /link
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

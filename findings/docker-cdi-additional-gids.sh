#!/usr/bin/env bash
# Docker ignores `additionalGids` in a CDI specification, although it applies the device's other edits.
#
# Versions: Docker 28.5.2 (Debian sid), which this script runs.
#
# The field adds the groups that may open a device, such as `render`. Without them, a container that does not run as
# root gets the device file, but cannot open it. Docker does not print a warning. Pass the groups with `--group-add`.
#
# This script requires root and a static busybox. It downloads Docker from Debian sid to a temporary directory, and
# installs nothing on the host. It starts a separate engine in private namespaces. It fails unless the output is:
#
#   additionalGids   card=a groups=0
#   --group-add      card=a groups=0 2000

set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT

# Unpack the Debian release's packages, including its libc. APT verifies their signatures.
mkdir -p "$folder"/{lists,archives}/partial "$folder"/{root/usr,cdi,image}
touch "$folder/status"
# shellcheck disable=SC2016
mirror=$(apt-get indextargets --format '$(ORIGIN) $(COMPONENT) $(REPO_URI)' 'Created-By: Packages' |
    awk '$1 == "Debian" && $2 == "main" { print $3; exit }')
keys=/usr/share/keyrings/debian-archive-keyring.gpg
echo "deb [signed-by=$keys] ${mirror:?no Debian APT source is configured} sid main" >"$folder/sources.list"
apt=(apt-get -qq -o Dir::Etc::SourceList="$folder/sources.list" -o Dir::Etc::SourceParts=/dev/null
    -o Dir::State="$folder" -o Dir::State::status="$folder/status" -o Dir::Cache="$folder"
    -o APT::Sandbox::User=root)
"${apt[@]}" update
"${apt[@]}" install --yes --download-only --no-install-recommends 'docker.io=28.5.2*' docker-cli containerd runc >/dev/null
for name in bin lib lib64 sbin; do
    mkdir "$folder/root/usr/$name"
    ln -s "usr/$name" "$folder/root/$name"
done
for package in "$folder"/archives/*.deb; do
    dpkg-deb --fsys-tarfile "$package" | tar -x --keep-directory-symlink -C "$folder/root"
done

cp "$(command -v busybox)" "$folder/image/busybox"
echo "{\"cdi-spec-dirs\": [\"$folder/cdi\"]}" >"$folder/daemon.json"
cat >"$folder/cdi/card.yaml" <<YAML
cdiVersion: 0.7.0
kind: example.com/card
devices:
  - name: a
    containerEdits: {env: [CARD=a], additionalGids: [2000]}
YAML

cat >"$folder/run.sh" <<'SCRIPT'
set -eu
mount -t overlay -o "lowerdir=$1/root/usr:/usr" overlay /usr
mount -t tmpfs tmpfs /run
export PATH=/usr/sbin:/usr/bin DOCKER_HOST=unix:///run/docker.sock DOCKER_CONFIG=$1
dockerd --data-root "$1/data" --config-file "$1/daemon.json" --iptables=false --ip6tables=false --bridge=none \
    2>"$1/dockerd.log" &
for _ in $(seq 150); do
    docker info >/dev/null 2>&1 && break
    sleep 0.2
done
tar -C "$1/image" -c . | docker import - card >/dev/null
show() {
    docker run --rm --network none --device example.com/card=a "$@" card \
        /busybox sh -c 'echo "card=$CARD groups=$(/busybox id -G)"'
}
echo "additionalGids   $(show)"
echo "--group-add      $(show --group-add 2000)"
kill $!
wait
SCRIPT
seen=$(unshare --mount --net --pid --fork --mount-proc sh "$folder/run.sh" "$folder")
echo "$seen"
if [[ $seen != "$expected" ]]; then
    echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
    exit 1
fi

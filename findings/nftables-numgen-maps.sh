#!/usr/bin/env bash
# nftables stores the keys of a map declared with `typeof numgen` in the wrong byte order.
#
# Versions: 1.1.7 (Debian sid, 1.1.7-3) is affected. 1.0.6 and 1.1.3 (Debian 12 and 13) are not.
#
# `numgen` generates numbers in host byte order. On x86-64 and arm64, version 1.1.7 writes the map's keys in network
# byte order. The element 1 becomes 16777216, which is what `nft list` shows, and a lookup of 1 finds nothing. nft
# reports no error. A map with `type mark` keys works with the same rule, but 1.0.6 rejects that rule.
#
# This script downloads nftables from Debian sid to a temporary directory, using the host's APT mirror, and runs it in a
# separate network namespace. It installs nothing on the host. It fails unless the output is:
#
#   typeof numgen inc mod 2 : verdict    written 1, listed 16777216, packets found 0 of 1
#   type mark : verdict                  written 1, listed 0x00000001, packets found 1 of 1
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
echo "deb [signed-by=$keys] ${mirror:?no Debian APT source is configured} sid main" >"$folder/sources.list"
apt=(apt-get -qq -o Dir::Etc::SourceList="$folder/sources.list" -o Dir::Etc::SourceParts=/dev/null
    -o Dir::State="$folder" -o Dir::State::status="$folder/status" -o Dir::Cache="$folder"
    -o APT::Sandbox::User=root)
"${apt[@]}" update
"${apt[@]}" install --yes --download-only --no-install-recommends nftables >/dev/null
for name in bin lib lib64 sbin; do
    mkdir "$folder/root/usr/$name"
    ln -s "usr/$name" "$folder/root/$name"
done
for package in "$folder"/archives/*.deb; do
    dpkg-deb --fsys-tarfile "$package" | tar -x --keep-directory-symlink -C "$folder/root"
done
libraries=$(dirname "$(find "$folder/root/usr/lib" -name 'libnftables.so.1')")
nft=("$(find "$libraries/" -name 'ld-linux*')" --library-path "$libraries" "$folder/root/usr/sbin/nft")
"${nft[@]}" --version

# Send one datagram on loopback, for which numgen generates 1.
try() {
    "${nft[@]}" -f - <<RULES
table ip t {
    counter found { }
    map numbers {
        $1
    }
    chain hit {
        counter name found
    }
    chain output {
        type filter hook output priority 0
        udp dport 9 numgen inc mod 1 offset 1 vmap @numbers
    }
}
add element ip t numbers { 1 : jump hit }
RULES
    echo datagram >/dev/udp/127.0.0.1/9
    listed=$("${nft[@]}" list map ip t numbers | sed -n 's/.*elements = { \([^ ]*\) .*/\1/p')
    packets=$("${nft[@]}" list counter ip t found | sed -n 's/.*packets \([0-9]*\) .*/\1/p')
    printf '%-36s written 1, listed %s, packets found %s of 1\n' "$1" "$listed" "$packets"
    "${nft[@]}" delete table ip t
}
export -f try
seen=$(unshare --map-root-user --net bash -euc "
    $(declare -p nft)
    ip link set lo up
    try 'typeof numgen inc mod 2 : verdict'
    try 'type mark : verdict'")
echo "$seen"
if [[ $seen != "$expected" ]]; then
    echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
    exit 1
fi

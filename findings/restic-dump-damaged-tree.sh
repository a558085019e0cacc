#!/usr/bin/env bash
# `restic dump` writes a valid but incomplete archive, and exits with 0, if it cannot load a subdirectory.
#
# Version: 0.18.1 (conda-forge).
#
# Dumping a snapshot to /dev/null looks like a way to verify only that snapshot, but it misses lost directory metadata,
# and omits every file from there on. `restic stats` loads the same metadata and does fail. Here, the second snapshot
# shares a subdirectory with the first, and the packs of the first are then lost.
#
# This script requires micromamba, and installs restic in a temporary directory. It fails unless the output is:
#
#   dump: exit 0, archive: data/ data/a
#   stats: exit 1
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
micromamba create --yes --quiet --prefix "$directory/restic" --channel conda-forge restic=0.18.1 >/dev/null
cd "$directory"
export RESTIC_REPOSITORY=repository RESTIC_PASSWORD=password
restic() { restic/bin/restic --quiet --no-cache "$@"; }

restic init
mkdir -p data/b
touch data/b/file
restic backup data
packs=(repository/data/*/*)
touch data/a data/c
restic backup data
rm -f "${packs[@]}"
seen=$(
    set +e
    restic dump latest / >archive.tar 2>/dev/null
    echo "dump: exit $?, archive: $(tar -tf archive.tar | xargs)"
    restic stats latest >/dev/null 2>&1
    echo "stats: exit $?"
)
echo "$seen"
if [[ $seen != "$expected" ]]; then
    echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
    exit 1
fi

#!/usr/bin/env bash
# A Valkey replica forgets its replication offset in a restart if it uses the append-only file.
#
# Version: 9.1.0 (conda-forge).
#
# Sentinel promotes the replica with the highest offset. A replica that loads a snapshot reports the offset of its data.
# One that loads the append-only file, which is the more durable setting, has all of its data but reports an offset of
# at most 1, even after a clean shutdown. Until it has reached its primary again, it ranks below any replica that kept
# running, however stale, and ties with an empty one.
#
# This script requires micromamba, and installs Valkey in a temporary directory. It uses the local ports 17601 and
# 17602. It fails unless the output is:
#
#   appendonly no: keys after the restart: 1, offset kept: yes
#   appendonly yes: keys after the restart: 1, offset kept: no
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
micromamba create --yes --quiet --prefix "$directory/valkey" --channel conda-forge valkey-server=9.1.0 >/dev/null
PATH=$directory/valkey/bin:$PATH

start() {
    mkdir -p "$directory/$mode-$1"
    valkey-server --port "$1" --bind 127.0.0.1 --dir "$directory/$mode-$1" --appendonly "$mode" \
        --repl-diskless-sync-delay 0 "${@:2}" >/dev/null &
    until [[ $(valkey-cli -p "$1" ping 2>&1) == PONG ]]; do
        kill -0 $!
        sleep 0.1
    done
}
offset() {
    valkey-cli -p 17602 info replication | sed -n 's/^slave_repl_offset:\([0-9]*\).*/\1/p'
}
try() {
    trap 'jobs -p | xargs -r kill; wait' EXIT
    start 17601
    start 17602 --replicaof 127.0.0.1 17601
    until [[ $(valkey-cli -p 17602 role) == *connected* ]]; do sleep 0.1; done
    printf 'set key value\nwait 1 0\n' | valkey-cli -p 17601 >/dev/null
    before=$(offset)
    until [[ $(valkey-cli -p 17602 info persistence) == *aof_rewrite_in_progress:0* ]]; do sleep 0.1; done
    valkey-cli -p 17602 shutdown save
    valkey-cli -p 17601 shutdown nosave
    wait
    start 17602 --replicaof 127.0.0.1 17601
    kept=$( (($(offset) >= before)) && echo yes || echo no)
    echo "appendonly $mode: keys after the restart: $(valkey-cli -p 17602 dbsize), offset kept: $kept"
}
seen=$(for mode in no yes; do (try); done)
echo "$seen"
if [[ $seen != "$expected" ]]; then
    echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
    exit 1
fi

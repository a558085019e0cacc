#!/bin/bash
# Starts, checks and stops the members.
password=$(</run/secrets/password)
export VALKEYCLI_AUTH=$password

cli() { timeout 2 valkey-cli "$@" 2>/dev/null; }
sentinel() { cli -h "$1" -p 26379 sentinel "${@:2}"; }
is_primary() { [[ $(cli role) == master* ]]; }
is_synced() { cli info replication | grep -qE '^(master_link_status:up|slave.*state=online)'; }
is_promotable() { [[ $(cli -h "$1" config get replica-priority) == *100 ]]; }
is_empty() { [[ $(cli -h "$1" info keyspace) =~ ^#\ Keyspace[[:space:]]*$ ]]; }

# Prints the primary that at least two Sentinels agree on.
find_primary() {
    for n in 1 2 3; do
        sentinel "sentinel-$n" get-primary-addr-by-name main | grep '^valkey-'
    done | sort | uniq -d
}

# Sentinel still names this member if it restarted quickly, or if all members did.
can_resume() {
    local peer
    for peer in valkey-{1,2,3}; do
        if [[ $peer == "$HOSTNAME" ]]; then
            continue
        elif [[ ! -d appendonlydir ]]; then
            is_empty "$peer" || return # An empty primary would erase its replicas.
        elif ((SECONDS < 30)) && is_promotable "$peer"; then
            return 1 # Sentinel may be promoting this peer.
        fi
    done
}

case $1 in
start)
    trap exit TERM
    until primary=$(find_primary) && [[ $primary ]] && { [[ $primary != "$HOSTNAME" ]] || can_resume; }; do
        echo "Waiting for Sentinel to choose a primary (currently: ${primary:-none})"
        sleep 1
    done
    [[ $primary == "$HOSTNAME" ]] || role=(--replicaof "$primary" 6379)
    # A restart resets the replication offset that Sentinel compares, so a member must not be
    # promoted until it has synchronized again.
    (until is_synced && cli config set replica-priority 100; do sleep 0.5; done) &
    exec docker-entrypoint.sh valkey-server "${role[@]}" --replica-priority 0 \
        --replica-announce-ip "$HOSTNAME" --requirepass "$password" --primaryauth "$password" \
        --appendonly yes --appendfsync always --repl-diskless-sync-delay 0 \
        --min-replicas-to-write 1 --min-replicas-max-lag 5
    ;;
start-sentinel)
    [[ -s sentinel.conf ]] || cat >sentinel.conf <<END
requirepass "$password"
sentinel resolve-hostnames yes
sentinel announce-hostnames yes
sentinel announce-ip $HOSTNAME
sentinel monitor main $(find_primary | grep . || echo valkey-1) 6379 2
sentinel auth-pass main "$password"
sentinel down-after-milliseconds main 5000
sentinel failover-timeout main 10000
END
    exec docker-entrypoint.sh valkey-server sentinel.conf --sentinel
    ;;
is-primary) is_primary ;;
is-ready) is_synced && is_promotable localhost ;;
can-fail-over)
    sentinel localhost ckquorum main | grep '^OK' &&
        (($(sentinel localhost replicas main | grep -cx name) >= 2))
    ;;
finish-failover) while sentinel localhost primary main | grep -q failover_in_progress; do sleep 1; done ;;
hand-over)
    # A coordinated failover pauses writes until the new primary has caught up.
    while is_synced && [[ $(find_primary) == "$HOSTNAME" ]] && ((SECONDS < 30)); do
        is_primary && sentinel sentinel failover main coordinated
        sleep 1
    done
    ;;
esac

#!/bin/bash
# Starts, checks and stops the members. Shard N uses port 700N in every
# member, and its primary normally runs in valkey-N.
password=$(</run/secrets/password)
export VALKEYCLI_AUTH=$password
own_port=700${HOSTNAME##*-}
mapfile -t peers < <(printf '%s\n' valkey-{1,2,3} | grep -vx "$HOSTNAME")

# These functions act on the shard in $port.
cli() { timeout 2 valkey-cli -p "$port" "$@" 2>/dev/null; }
is_primary() { [[ $(cli role) == master* ]]; }
is_synced() { cli "$@" info replication | grep -qE '^(master_link_status:up|slave.*state=online)'; }
is_unassigned() { cli "$@" cluster nodes | grep -q 'myself,master .*connected$'; }
is_formed() { [[ $(cli cluster info) == *cluster_state:ok*cluster_known_nodes:9[^0-9]* ]]; }

join() {
    if ! is_formed; then
        for address in $(getent hosts "${peers[@]}" | cut -d ' ' -f 1); do
            cli cluster meet "$address" "$own_port"
        done
        # A server that lost its volume returns with a new ID.
        cli cluster nodes | awk '/noaddr/ && NF == 8 { print "cluster forget", $1 }' | cli
    fi
    if is_unassigned; then
        primary=$(cli cluster nodes | awk "/:$port@/ && \$3 == \"master\" && NF > 8 { print \$1 }")
        if [[ $primary ]]; then
            cli cluster replicate "$primary"
        elif ((port == own_port)) && is_unassigned -h "${peers[0]}" && is_unassigned -h "${peers[1]}"; then
            cli cluster addslotsrange $(((port - 7001) * 16384 / 3)) $(((port - 7000) * 16384 / 3 - 1))
        fi
        return 1
    fi
    # Replicas can log in only now. Otherwise, they could copy an empty server that has taken over
    # their primary's address.
    cli acl setuser replica on ">$password" +psync +replconf +ping
    # Move the primary back: a member with two primaries would take the majority down with it.
    if ((port == own_port)) && ! is_primary; then
        [[ ! -e /tmp/stopping ]] && is_synced && cli cluster failover
        return 1
    fi
}

case $1 in
start)
    for port in 700{1,2,3}; do
        mkdir -p "$port"
        env -C "$port" docker-entrypoint.sh valkey-server --port "$port" \
            --requirepass "$password" --primaryuser replica --primaryauth "$password" \
            --appendonly yes --appendfsync always --repl-diskless-sync-delay 0 \
            --min-replicas-to-write 1 --min-replicas-max-lag 5 \
            --cluster-enabled yes --cluster-node-timeout 5000 --cluster-allow-replica-migration no \
            --cluster-announce-hostname "$HOSTNAME" --cluster-preferred-endpoint-type hostname &
        servers+=($!)
    done
    while sleep "${delay:-1}"; do
        delay=5
        for port in 700{1,2,3}; do join >/dev/null || delay=1; done
    done &
    trap 'kill "${servers[@]}"; wait "${servers[@]}"' EXIT
    trap exit TERM
    wait -n "${servers[@]}"
    ;;
is-ready)
    for port in 700{1,2,3}; do is_formed && is_synced || exit; done
    port=$own_port is_primary
    ;;
hand-over)
    touch /tmp/stopping
    for port in 700{1,2,3}; do
        # A manual failover pauses writes until the new primary has caught up.
        while is_primary && is_synced && ((SECONDS < 30)); do
            for peer in "${peers[@]}"; do
                is_synced -h "$peer" && cli -h "$peer" cluster failover && break
            done
            sleep 1
        done
    done
    ;;
esac

#!/bin/bash
# Starts and checks the members.
data=/var/lib/mysql

# Usage: has_status HOST VARIABLE VALUE
has_status() {
    MYSQL_PWD=$(</run/secrets/root-password) timeout 3 mariadb -h "$1" -u root --skip-ssl -N \
        -e "SHOW STATUS LIKE 'wsrep_$2'" 2>/dev/null | cut -f 2 | grep -qx "$3"
}

is_cluster_running() {
    for peer in galera-{1,2,3}; do has_status "$peer" cluster_status Primary && return; done
}

# Prints the member with the most recent transaction, but only if all three are waiting.
elect() {
    for peer in galera-{1,2,3}; do
        socat -T 2 -u "TCP:$peer:4580,connect-timeout=2" - 2>/dev/null
    done | sort -k 1,1nr -k 2 | awk 'NR == 1 { best = $2 } END { if (NR == 3) print best }'
}

start() {
    trap exit TERM
    options=(--wsrep-node-address="$HOSTNAME")
    seqno=-2 # Ranks below every member that has data.
    if [[ -d $data/mysql && ! -e $data/sst_in_progress ]]; then
        log=$(mariadbd --user=mysql --wsrep-recover 2>&1)
        position=$(sed -n 's/.*Recovered position: \([^,]*\).*/\1/p' <<<"$log")
        [[ $position ]] || { echo "$log"; exit 1; }
        options+=(--wsrep-start-position="$position")
        seqno=${position##*:}
    fi
    echo "Waiting for a running cluster, or for all three members. Last transaction: $seqno"
    socat TCP-LISTEN:4580,fork,reuseaddr SYSTEM:"echo $seqno $HOSTNAME" &
    until is_cluster_running; do
        if [[ -e /tmp/bootstrap || $(elect) == "$HOSTNAME" ]]; then
            options+=(--wsrep-new-cluster)
            [[ ! -e $data/grastate.dat ]] || sed -i '/^safe_to_bootstrap/s/0/1/' $data/grastate.dat
            break
        fi
        sleep 1
    done
    kill $!
    # A member without data receives a copy from a peer, so it skips the image's initialization.
    [[ $seqno != -2 || ${options[*]} == *new-cluster ]] || exec mariadbd --user=mysql "${options[@]}"
    exec docker-entrypoint.sh mariadbd "${options[@]}"
}

case $1 in
start) start ;;
is-synced) has_status 127.0.0.1 local_state_comment Synced ;;
is-non-primary) has_status 127.0.0.1 cluster_status 'non-Primary\|Disconnected' ;;
esac

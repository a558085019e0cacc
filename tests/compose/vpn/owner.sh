#!/bin/bash
# A WireGuard client that is as careless as a real one may be: it is slow to install its kill switch,
# and removes it long before it exits.
set -e

# wg-quick sets a sysctl that is read-only in a container. The stack file sets it instead.
# shellcheck disable=SC2317
sysctl() { :; }
export -f sysctl

stop() {
    wg-quick down /tmp/wg0.conf || true
    nft flush ruleset
    sleep 3
    exit
}

if [ "$TUNNEL" != off ]; then
    sleep 3
    nft -f - <<RULES
flush ruleset
table inet killswitch {
    chain output {
        type filter hook output priority 0; policy drop;
        oifname { "lo", "wg0", "eth0" } accept
        ct direction reply accept
        ip daddr $SERVER udp dport 51820 accept
    }
}
RULES
    mkdir -p /var/run
    umask 077
    cat >/tmp/wg0.conf <<CONFIG
[Interface]
PrivateKey = $PRIVATE_KEY
Address = 10.64.0.2/32
[Peer]
PublicKey = $SERVER_KEY
Endpoint = $SERVER:51820
AllowedIPs = 0.0.0.0/0
CONFIG
    wg-quick up /tmp/wg0.conf
fi
trap stop TERM
touch /tmp/ready
sleep infinity &
wait

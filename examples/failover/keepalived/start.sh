# Runs keepalived on the interface that is attached to the floating address's subnet.
set -eu
interface=$(ip route show match "$FLOATING_IP" scope link | sed -n '1s/.* dev \([^ ]*\).*/\1/p')
: "${interface:?no subnet of this node contains $FLOATING_IP}"

# keepalived disables a script whose path has a symbolic link, such as /bin/sh, and keeps running.
# Readiness only raises the priority, so that the last surviving node still takes the address.
cat >/run/keepalived.conf <<END
global_defs {
    script_user root
    enable_script_security
}
vrrp_script ready {
    script "/check.sh $interface $FLOATING_IP"
    interval 1
    timeout 3
    fall 2
    weight 50
    init_fail
}
vrrp_instance skep {
    interface $interface
    virtual_router_id $ROUTER_ID
    priority 100
    advert_int 1
    virtual_ipaddress {
        $FLOATING_IP/32
    }
    track_script {
        ready
    }
}
END
exec keepalived --dont-fork --log-console --vrrp --use-file /run/keepalived.conf

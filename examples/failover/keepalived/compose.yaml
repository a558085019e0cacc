# A floating address for nodes on one LAN. Set FLOATING_IP to an unused address of that LAN.
name: floating-ip
services:
  keepalived:
    build: .
    environment:
      FLOATING_IP: ${FLOATING_IP:?set it to an unused address of the LAN}
      # From 1 to 255. It must differ from that of any other VRRP group on the LAN.
      ROUTER_ID: ${ROUTER_ID:-74}
    network_mode: host
    cap_add: [NET_ADMIN, NET_RAW]
    tmpfs: [/run]
    deploy: {mode: global}

# Each node is a name server for one zone, and responds with its own address while it is ready.
#
# Create these records at your DNS provider, with an A record for each name server:
#
#     edge.example.org.  NS     ns1.example.org.
#     edge.example.org.  NS     ns2.example.org.
#     edge.example.org.  NS     ns3.example.org.
#     ns1.example.org.   A      192.0.2.10
#     shop.example.org.  CNAME  edge.example.org.
#
# Then write a .env file, with the hostname and the public address of each node:
#
#     ZONE=edge.example.org
#     NAME_SERVERS="ns1.example.org ns2.example.org ns3.example.org"
#     ADDRESSES="n1=192.0.2.10 n2=192.0.2.11 n3=192.0.2.12"
name: delegated-zone
services:
  knot:
    build: .
    environment:
      ZONE: ${ZONE:?set it to the delegated zone}
      NAME_SERVERS: ${NAME_SERVERS:?set it to the names in the NS records}
      ADDRESSES: ${ADDRESSES:?set it to a HOSTNAME=ADDRESS pair for each node}
      NODE: "{{.Node.Hostname}}"
    network_mode: host
    tmpfs: [/run]
    init: true
    deploy: {mode: global}

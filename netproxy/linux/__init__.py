"""Linux interfaces shared by both data planes: network namespaces and netlink sockets."""

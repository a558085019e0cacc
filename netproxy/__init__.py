"""The netproxy, which provides DNS, virtual IPs and published ports on every node."""

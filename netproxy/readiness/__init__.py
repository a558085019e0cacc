"""The readiness URL, which tells load balancers whether to send traffic to this node."""

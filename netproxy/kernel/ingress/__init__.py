"""Published ports: forwarding connections to tasks and routing the replies back."""

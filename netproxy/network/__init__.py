"""Node-level networking: attached tasks, their DNS records, and periodic data plane checks."""

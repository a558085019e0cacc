"""The rules for idle detection and for redirecting virtual IPs."""

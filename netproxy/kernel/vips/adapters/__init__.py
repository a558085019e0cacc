"""Programs virtual IPs into the kernel and reads their counters."""

"""The simulated environment: time, network and disks, with fault injection."""

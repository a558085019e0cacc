"""The rules of a rolling reboot, without I/O."""

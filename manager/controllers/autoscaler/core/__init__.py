"""The rules of autoscaling, without I/O."""

"""The control loop shared by all of the leader's reconcilers."""

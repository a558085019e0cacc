"""Chooses the nodes that store the files of shared volumes. Runs on the leader."""

"""Contexts, which select the cluster and the credentials that a command uses."""

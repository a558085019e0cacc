"""Adapters of the process engine for processes, cgroups and files."""

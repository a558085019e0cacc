"""Wrappers for bpf(2) and for attaching programs to cgroups."""

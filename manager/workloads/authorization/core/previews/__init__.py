"""Admission checks that isolate previews from the rest of the cluster."""

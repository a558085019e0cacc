"""Confines the external tools that process untrusted data, such as restic, rsync and tar."""

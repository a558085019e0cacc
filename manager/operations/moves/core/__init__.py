"""The decisions of volume moves, without I/O."""

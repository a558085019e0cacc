"""Skep's tests. tests/unit mirrors the source tree; every other directory holds one kind of
test.
"""

"""Tests of manager/database/raft."""

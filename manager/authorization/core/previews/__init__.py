"""Admission checks that keep a preview from affecting anything outside itself."""

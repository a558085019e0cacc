"""The pure logic of restores."""

"""The pure steps of exports and imports."""

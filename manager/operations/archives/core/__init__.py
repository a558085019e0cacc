"""The pure steps of exports."""

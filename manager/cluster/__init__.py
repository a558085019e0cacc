"""The leader's lifecycle, and the requests and metrics that it exchanges with nodes."""

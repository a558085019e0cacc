"""The website that clients on the internet request, and the exit codes of their curl."""

from __future__ import annotations

NAME = "shop.example.org"
PORT = 8100
SERVICE = {
    "command": ["/usr/bin/python3", "-m", "http.server", "--directory", "/usr/share", "8000"],
    "ports": [f"{PORT}:8000"],
    "x-http": {"host": NAME, "port": 8000},
    "deploy": {"placement": {"constraints": ["node.role == manager"]}},
}
WITHIN_S = 120.0
# Exit codes of curl.
REFUSED, HTTP_ERROR, TIMEOUT = 7, 22, 28

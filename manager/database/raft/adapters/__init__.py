"""Adapters for the PySyncObj consensus engine and the TCP links.

Importing PySyncObj replaces `socket.inet_ntop` process-wide with a function that works only on
Windows. It is therefore imported here first, and the original function is restored.
"""

import _socket
import socket

import pysyncobj.tcp_connection  # noqa: F401

socket.inet_ntop = _socket.inet_ntop

"""Runs a command on a pseudo-terminal and sends it keyboard input.

    python3 typist.py COMMAND [TEXT KEYS]...

Sends each KEYS once TEXT has appeared after the previous input, unless the command exits first.
Prints the output and exits with the command's exit code. It runs on test machines, so it uses only
the standard library.
"""

import os
import pty
import signal
import sys

command, *typed = sys.argv[1:]
pid, terminal = pty.fork()
if pid == 0:
    # Otherwise, commands started from a background job would ignore SIGINT.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    os.environ["TERM"] = "xterm"
    os.execvp("bash", ["bash", "-c", command])
recent = ""
while True:
    try:
        piece = os.read(terminal, 65536)
    except OSError:
        break
    if not piece:
        break
    text = piece.decode(errors="replace")
    sys.stdout.write(text.replace("\r\n", "\n"))
    recent += text
    if typed and typed[0] in recent:
        os.write(terminal, typed[1].encode())
        typed, recent = typed[2:], ""
code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
sys.exit(code if code >= 0 else 128 - code)

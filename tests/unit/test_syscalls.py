"""The system calls that some builds of Python lack."""

from __future__ import annotations

import errno
import os
import signal
import subprocess

import pytest

from skep.runtime import syscalls


def test_memory_file_is_not_inherited() -> None:
    with open(syscalls.memfd_create("example"), "r+b", buffering=0) as file:
        assert not os.get_inheritable(file.fileno())
        assert os.readlink(f"/proc/self/fd/{file.fileno()}").startswith("/memfd:example")
        file.write(b"data")
        assert os.pread(file.fileno(), 10, 0) == b"data"


def test_signal_reaches_a_process_until_it_is_reaped() -> None:
    with subprocess.Popen("cat", stdin=subprocess.PIPE) as child:
        pidfd = syscalls.pidfd_open(child.pid)
        try:
            assert not os.get_inheritable(pidfd)
            syscalls.pidfd_send_signal(pidfd, signal.SIGTERM)
            assert child.wait() == -signal.SIGTERM
            with pytest.raises(ProcessLookupError):
                syscalls.pidfd_send_signal(pidfd, 0)
        finally:
            os.close(pidfd)


def test_oversized_pid_is_not_truncated() -> None:
    with pytest.raises(OSError, match=os.strerror(errno.EINVAL)):
        syscalls.pidfd_open(2**32 + os.getpid())

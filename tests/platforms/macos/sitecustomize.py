"""Hides what macOS does not have. The kernel, the file system and the wheels remain Linux's."""

import errno
import os
import re
import select
import selectors
import signal
import socket
import sys
import sysconfig
import time
import types
from typing import Any

_ATTRIBUTES = {
    os: r"O_(PATH|TMPFILE|DIRECT|NOATIME)|MFD_.*|P_PIDFD|CLONE_.*|memfd_create|pidfd_open|pipe2"
    r"|sched_[gs]et(affinity|param|scheduler)|fdatasync|\w+xattr|splice|eventfd.*|posix_fa.*"
    r"|setns|unshare|[gs]etres[ug]id|copy_file_range|getrandom",
    select: r"epoll|EPOLL.*",
    signal: r"pidfd_send_signal|SIGRT.*|SIGPWR|sigtimedwait|sigwaitinfo",
    socket: r"AF_(NETLINK|PACKET)|SO_(PEERCRED|PASSCRED|MARK|BINDTODEVICE)|SOCK_(CLOEXEC|NONBLOCK)"
    r"|TCP_(USER_TIMEOUT|KEEPIDLE|CORK|QUICKACK)",
    time: r"CLOCK_BOOTTIME",
}
# A client is installed without these.
_NODE_MODULES = ("acme", "apprise", "dulwich", "pyroute2", "pysyncobj", "uvloop")


def _hide_files(event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("open", "os.listdir", "os.scandir") and not isinstance(arguments[0], int | None):
        path = os.fsdecode(arguments[0])
        if re.match(r"/(proc|sys)(/|$)", path):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


def _simulate() -> None:
    sysconfig.get_config_vars()  # Their module is named after the platform.
    for module, pattern in _ATTRIBUTES.items():
        for name in filter(re.compile(pattern).fullmatch, dir(module)):
            delattr(module, name)
    vars(os)["process_cpu_count"] = os.cpu_count  # As os defines it without sched_getaffinity.
    vars(selectors)["DefaultSelector"] = selectors.PollSelector
    proxies = types.ModuleType("_scproxy")
    vars(proxies).update(_get_proxy_settings=dict, _get_proxies=dict)
    modules: dict[str, Any] = sys.modules
    modules.update(dict.fromkeys(_NODE_MODULES), _scproxy=proxies)
    vars(sys)["platform"] = "darwin"
    sys.addaudithook(_hide_files)


if __name__ == "sitecustomize":
    _simulate()

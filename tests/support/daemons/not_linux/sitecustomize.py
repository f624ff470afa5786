"""With this folder in PYTHONPATH, Python lacks the names that only Linux has, and claims to run on FreeBSD.

It has no /proc, no abstract sockets and no direct system calls, and socket paths have macOS's limit. Only
psutil, which has other means on other systems, keeps /proc.

With ``NOT_UNIX=1`` it also lacks the names and modules that Windows does not have. It does not claim to run
on macOS or Windows, for which the standard library imports modules that this Python does not have.
"""

import contextlib
import ctypes
import errno
import fcntl
import functools
import mmap
import os
import resource
import select
import signal
import socket
import sys
import sysconfig
import time

IS_UNIX = not os.environ.get("NOT_UNIX")
if not IS_UNIX:
    os.supports_dir_fd.clear()  # before shutil is imported, whose rmtree would use O_NONBLOCK

with contextlib.suppress(ImportError):
    import psutil  # noqa: F401 - it chooses its implementation by the platform

LINUX_ONLY = {
    fcntl: "F_SETSIG F_GETSIG F_SETPIPE_SZ F_GETPIPE_SZ F_ADD_SEALS F_SEAL_",
    mmap: "MAP_POPULATE MADV_DONTFORK MADV_DONTDUMP",
    os: "pidfd_ P_PIDFD memfd_ MFD_ eventfd timerfd_ sched_ O_PATH O_TMPFILE pipe2 posix_fallocate"
    " posix_fadvise fdatasync getrandom getresuid getresgid",
    resource: "prlimit RUSAGE_THREAD",
    select: "epoll POLLRDHUP",
    signal: "SIGRT SIGPWR pidfd_ sigtimedwait sigwaitinfo",
    socket: "SO_PEERCRED SO_PASSCRED SCM_CREDENTIALS SOCK_SEQPACKET SOCK_CLOEXEC SOCK_NONBLOCK MSG_NOSIGNAL"
    " MSG_CMSG_CLOEXEC TCP_KEEPIDLE TCP_USER_TIMEOUT",
    time: "CLOCK_BOOTTIME pthread_getcpuclockid",
}
LINUX_FUNCTIONS = ("prctl", "syscall", "memfd_create", "malloc_trim")
MAX_SOCKET_PATH = 103
UNIX_ONLY = {
    os: "register_at_fork fork getuid geteuid getgid getegid setsid killpg chown fchown uname sysconf pread"
    " wait3 wait4 O_CLOEXEC O_DIRECTORY O_NOCTTY O_NOFOLLOW O_NONBLOCK"
    " execv",  # Windows has one, but it neither quotes arguments nor waits
    select: "poll POLL",
    signal: "SIGALRM SIGCHLD SIGCONT SIGHUP SIGKILL SIGQUIT SIGSTOP SIGT SIGUSR alarm pthread_ setitimer",
    socket: "AF_UNIX MSG_DONTWAIT recv_fds send_fds",
}
UNIX_MODULES = ("fcntl", "grp", "pwd", "resource", "termios", "tty")

for module, prefixes in LINUX_ONLY.items():
    for name in dir(module):
        if name.startswith(tuple(prefixes.split())):
            delattr(module, name)

if not IS_UNIX:
    # These use Unix's names because they find themselves on Unix; on Windows they have other means.
    import asyncio  # noqa: F401
    import getpass  # noqa: F401
    import pathlib  # noqa: F401

    for module, prefixes in UNIX_ONLY.items():
        for name in dir(module):
            if name.startswith(tuple(prefixes.split())) and name != "SIGTERM":
                delattr(module, name)
    sys.modules.update(dict.fromkeys(UNIX_MODULES))
    socket.socketpair = functools.partial(socket.socketpair, 1)  # AF_UNIX, for asyncio's wake-up


class WithoutLinuxFunctions(ctypes.CDLL):
    def __getitem__(self, name):
        return super().__getitem__(f"no_{name}" if name in LINUX_FUNCTIONS else name)


def refuse_proc(path):
    if isinstance(path, str | bytes | os.PathLike) and f"{os.fsdecode(path)}/".startswith("/proc/"):
        frame = sys._getframe()
        while frame is not None and not frame.f_globals.get("__name__", "").startswith("psutil"):
            frame = frame.f_back
        if frame is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


def without_proc(function):
    def checked(path, *args, **kwargs):
        refuse_proc(path)
        return function(path, *args, **kwargs)

    for supported in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        if function in supported:
            supported.add(checked)
    return checked


def audit(event, args):
    if event in ("open", "os.listdir", "os.scandir"):
        refuse_proc(args[0])
    elif event in ("socket.bind", "socket.connect", "socket.sendto") and isinstance(args[1], str | bytes):
        address = os.fsencode(args[1])
        if len(address) > MAX_SOCKET_PATH:
            raise OSError("AF_UNIX path too long")
        if address.startswith(b"\0"):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        refuse_proc(address)


sys.addaudithook(audit)
os.stat, os.readlink = without_proc(os.stat), without_proc(os.readlink)
ctypes.CDLL = WithoutLinuxFunctions
sysconfig.get_config_vars()  # loaded now, since the name of their file contains the platform
sys.modules["uvloop"] = None
sys.platform = "freebsd14"

"""A network namespace for servers that cannot be bound to the loopback interface."""

import ctypes
import fcntl
import os
import socket
import struct
from pathlib import Path

from processes import BenchError

CLONE_NEWUSER = 0x1000_0000
CLONE_NEWNET = 0x4000_0000
SIOCSIFFLAGS = 0x8914
IFF_UP = 1


def isolate() -> None:
    """Move this process and its future children into a network that has only a loopback interface."""
    user, group = os.geteuid(), os.getegid()
    try:
        if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET | (CLONE_NEWUSER if user else 0)):
            raise OSError(os.strerror(ctypes.get_errno()))
        if user:
            for name, text in (("uid_map", f"{user} {user} 1"), ("setgroups", "deny"), ("gid_map", f"{group} {group} 1")):
                Path("/proc/self", name).write_text(text)
        with socket.socket() as control:
            fcntl.ioctl(control, SIOCSIFFLAGS, struct.pack("16sh22x", b"lo", IFF_UP))
    except OSError as error:
        raise BenchError(f"cannot create a network namespace for RocketMQ ({error}); allow user namespaces, or omit it with --systems") from error

"""A TCP balancer that passes resets on: balancer.py LISTENING_DESCRIPTOR HOST:PORT...

Each connection goes to the first server that accepts it.
"""

import socket
import struct
import sys
import threading
from contextlib import suppress
from select import select

RESET_ON_CLOSE = struct.pack("ii", 1, 0)


def connect(servers: list[str]) -> socket.socket:
    for address in servers:
        host, _, port = address.rpartition(":")
        with suppress(OSError):
            return socket.create_connection((host, int(port)), timeout=10)
    raise ConnectionRefusedError("no server accepts connections")


def relay(client: socket.socket, server: socket.socket) -> None:
    """Copy in both directions until both have ended."""
    peers = {client: server, server: client}
    for side in peers:
        side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    while peers:
        for source in select(list(peers), [], [])[0]:
            if data := source.recv(1 << 16):
                peers[source].sendall(data)
            else:
                peers.pop(source).shutdown(socket.SHUT_WR)


def serve(client: socket.socket, servers: list[str]) -> None:
    with client:
        try:
            with connect(servers) as server:
                relay(client, server)
        except OSError:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)


def main() -> None:
    listener = socket.socket(fileno=int(sys.argv[1]))
    while True:
        threading.Thread(target=serve, args=(listener.accept()[0], sys.argv[2:]), daemon=True).start()


if __name__ == "__main__":
    main()

"""A relay that gives a real member a known capacity: all requests share one queue with a fixed byte rate."""

import contextlib
import socket
import socketserver
import threading
import time


@contextlib.contextmanager
def throttled(address, bytes_per_s):
    """Yields the relay's address."""
    host, port = address.rsplit(":", 1)
    lock, free_at = threading.Lock(), 0.0

    def delay(size):
        nonlocal free_at
        with lock:
            done_at = free_at = max(free_at, time.monotonic()) + size / bytes_per_s
        time.sleep(max(0, done_at - time.monotonic()))

    def forward(source, target, is_throttled):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with contextlib.suppress(OSError):  # either side may abort its connection
            while data := source.recv(65536):
                if is_throttled:
                    delay(len(data))
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    class Relay(socketserver.BaseRequestHandler):
        def handle(self):
            with socket.create_connection((host, int(port))) as member:
                responses = threading.Thread(target=forward, args=(member, self.request, False))
                responses.start()
                forward(self.request, member, True)
                responses.join()

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Relay) as server:
        server.socket.listen(64)
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()

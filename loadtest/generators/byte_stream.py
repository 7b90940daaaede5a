"""Raw TCP throughput generator: python -m loadtest.generators.byte_stream ADDRESS|sink ... (see --help).

With `sink`, it listens, prints its address, and acknowledges each connection after reading the announced size. With
an address, it connects, prints `ready`, waits for a line on standard input, sends, waits for the acknowledgements, and
prints one JSON line: bytes, seconds.
"""

import argparse
import json
import socket
import sys
import threading
import time
from collections.abc import Callable

CHUNK = bytes(1 << 20)
TIMEOUT_S = 120.0


def serve(connection: socket.socket) -> None:
    """Reads the size given by the first eight bytes, then acknowledges. EOF cannot mark the end, because etcd's gateway
    does not forward a half-close."""
    buffer = bytearray(1 << 20)
    with connection:
        remaining = int.from_bytes(connection.recv(8, socket.MSG_WAITALL), "big")
        while remaining and (count := connection.recv_into(buffer)):
            remaining -= count
        connection.sendall(b"all" if not remaining else b"too much or too little")


def run_sink() -> None:
    """Serves until standard input closes."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        print(f"127.0.0.1:{listener.getsockname()[1]}", flush=True)

        def accept() -> None:
            while True:
                connection, _ = listener.accept()
                threading.Thread(target=serve, args=(connection,), daemon=True).start()

        threading.Thread(target=accept, daemon=True).start()
        sys.stdin.read()


def send(connection: socket.socket, size: int) -> None:
    connection.sendall(size.to_bytes(8, "big"))
    remaining = size
    view = memoryview(CHUNK)
    while remaining:
        remaining -= connection.send(view[: min(remaining, len(CHUNK))])
    response = connection.recv(100)
    if response != b"all":
        raise SystemExit(f"sent {size} bytes, the sink reported {response!r}")


def run_in_threads(count: int, run: Callable[[int], None]) -> None:
    """`run(number)` for each number, in threads; raises SystemExit if one has not succeeded."""
    succeeded: list[int] = []

    def run_one(number: int) -> None:
        run(number)
        succeeded.append(number)

    threads = [threading.Thread(target=run_one, args=(number,)) for number in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if len(succeeded) != count:
        raise SystemExit("not all bytes arrived")


def run_source(address: str, size: int, connections: int) -> None:
    host, _, port = address.rpartition(":")
    opened = [socket.create_connection((host, int(port)), TIMEOUT_S) for _ in range(connections)]
    print("ready", flush=True)
    sys.stdin.readline()
    bytes_per_connection = size // connections
    started = time.perf_counter()
    run_in_threads(connections, lambda number: send(opened[number], bytes_per_connection))
    print(
        json.dumps({"bytes": bytes_per_connection * connections, "seconds": time.perf_counter() - started}), flush=True
    )
    for connection in opened:
        connection.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("address", help="host:port to send to, or `sink`")
    parser.add_argument("--bytes", type=int, default=1_000_000_000)
    parser.add_argument("--connections", type=int, default=1)
    args = parser.parse_args()
    if args.address == "sink":
        run_sink()
    else:
        run_source(args.address, args.bytes, args.connections)


if __name__ == "__main__":
    main()

"""Registers a service instance for as long as this program runs, or prints the instances after each change.

python service_registry.py --register one 10.0.0.1:80
python service_registry.py
"""

import argparse
import time
from contextlib import suppress

from kvorum import Client


def register(db: Client, name: str, address: str, ttl: int) -> None:
    with db.service("web").register(name, address, ttl=ttl):  # registers again after a lost lease
        print("registered", flush=True)
        while True:
            time.sleep(1)  # serve requests here


def discover(db: Client) -> None:
    for instances in db.service("web").watch():
        print({name.decode(): instance.address for name, instance in instances.items()}, flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--endpoints", default="127.0.0.1:2379")
    parser.add_argument("--register", nargs=2, metavar=("NAME", "ADDRESS"))
    parser.add_argument("--ttl", type=int, default=10, help="seconds until a crashed instance is removed")
    args = parser.parse_args()
    with suppress(KeyboardInterrupt), Client(args.endpoints) as client:
        if args.register:
            register(client, args.register[0], args.register[1], args.ttl)
        else:
            discover(client)

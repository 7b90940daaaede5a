"""A typed user program. A test checks it with mypy; it is never run."""

import asyncio

from kvorum import (
    TLS,
    AsyncAttempt,
    AsyncClient,
    Attempt,
    Change,
    Client,
    Compacted,
    Conflict,
    Delete,
    EtcdError,
    Get,
    Key,
    KeyValue,
    LockLost,
    Put,
    exists,
    missing,
)


def settings(db: Client) -> dict[str, str]:
    found: dict[str, str] = {}
    for item in db.scan(prefix="cfg/"):
        found[item.name] = item.text
    mode: KeyValue | None = db.get("cfg/mode", timeout=2)
    if mode is not None:
        found["mode"] = mode.text
    return found


def take(db: Client, job: str) -> bool:
    done = db.txn(
        when=[missing(job), Key("limit").value != "0", Key("limit").version > 2, exists("limit")],
        then=[Put(job, "me"), Delete(prefix="old/")],
        other=[Get(job)],
    )
    if not done:
        print("taken by", done[0].text)
    return bool(done)


def follow(db: Client) -> None:
    try:
        with db.watch(prefix="cfg/", after=3, previous=True) as changes:
            for change in changes:
                show(change)
    except Compacted as error:
        print(error.revision)


def show(change: Change) -> None:
    for event in change:
        before = event.previous.text if event.previous is not None else None
        print(change.revision, event.kind, event.name, event.text, before)


def work(db: Client) -> None:
    with db.lease(10) as lease, db.lock("deploy", ttl=10, wait=3) as lock:
        db.put("nodes/a", "up", lease=lease)
        fence: int = lock.fence
        db.txn([lock.held], [Put("state", str(fence))])
        lock.check()
    with db.live("cfg/") as cfg:
        print(cfg["cfg/mode"].text, len(cfg), "cfg/mode" in cfg)
    try:
        db.put("a", "b", if_revision=0)
    except Conflict as error:
        print(error.current)
    except EtcdError as error:
        print(error.code, error.message, error.maybe_applied)

    @db.atomic
    def move(t: Attempt, amount: int) -> int:
        t["a"] = str(int(t["a"]) - amount)
        return amount

    moved: int = move(3)
    print(moved, db.status().version, db.members()[0].client_urls)


async def main() -> None:
    async with AsyncClient(["https://a:2379"], tls=TLS(ca="ca.pem"), user="app", password="secret") as db:
        await asyncio.gather(db.put("a", "x"), db.get("a"))
        async for item in db.scan(prefix="n/"):
            print(item.json())
        try:
            async with db.lock("deploy"), db.watch("a") as changes:
                async for change in changes:
                    show(change)
        except LockLost:
            pass

        @db.atomic
        async def move(t: AsyncAttempt, amount: int) -> None:
            t.put("a", str(int(await t.text("a") or 0) - amount))

        await move(2)


if __name__ == "__main__":
    with Client("127.0.0.1:2379", timeout=5) as client:
        print(settings(client), take(client, "job/7"))
        follow(client)
        work(client)
    asyncio.run(main())

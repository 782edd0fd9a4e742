"""Prices at hand: tills look them up in memory, and hear of each change, while the office sets them.

    office ──> "prices", which keeps the newest record of each key ──> a table in each till

A till makes no request while a customer waits. After a restart or an outage it loads only the current prices.

Run it against a cluster: python examples/prices.py 127.0.0.1:9401
"""

from __future__ import annotations

import asyncio
import sys

import raftmq

TOPIC = "prices"


async def set_prices(client: raftmq.Client, prices: dict[str, float | None]) -> None:
    """None: it is sold no more."""
    async with client.producer(TOPIC) as office:
        for article, price in prices.items():
            await office.send(None if price is None else f"{price:.2f}".encode(), key=article.encode())


async def main(address: str) -> tuple[dict[str, float], list[tuple[str, float | None]]]:
    """Returns the prices that a till knows in the end, and the changes that it heard of."""
    async with raftmq.connect(address) as client:
        await client.admin.create_topic(TOPIC, partitions=3, cleanup_policy="compact", exist_ok=True)
        await set_prices(client, {"socks": 4.5, "hat": 20, "belt": 15})
        async with client.table(TOPIC, key=str, value=float) as till:
            print(f"a till opens: {dict(till)}")
            changes = till.changes()
            await set_prices(client, {"socks": 3.9, "belt": None})
            heard = [await anext(changes) for _ in range(2)]
            for article, price in heard:
                print(f"{article}: {'not for sale' if price is None else price}")
            return dict(till), heard


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:9401"))

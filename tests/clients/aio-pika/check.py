"""aio-pika: python check.py HOST:PORT,HOST:PORT QUEUE ['command that kills a node']"""

import asyncio
import json
import logging
import sys

import aio_pika
from aio_pika.exceptions import AMQPError, ChannelInvalidStateError, DeliveryError

ADDRESSES = sys.argv[1].split(",")
QUEUE = sys.argv[2]
KILL = sys.argv[3:]
COUNT = 300
logging.disable()  # aio-pika tells of each lost connection
LOST = (AMQPError, ChannelInvalidStateError, DeliveryError, ConnectionError, asyncio.TimeoutError, RuntimeError)
seen = {"done": set(), "requeued": set(), "twice": 0, "connections": 0}


async def connect():
    for turn in range(300):
        try:
            connection = await aio_pika.connect(f"amqp://guest:guest@{ADDRESSES[turn % len(ADDRESSES)]}/", timeout=5)
            channel = await connection.channel()  # with confirms, as is its default
            queue = await channel.declare_queue(QUEUE, durable=True, arguments={"x-queue-type": "quorum"})
            seen["connections"] += 1
            return connection, channel, queue
        except LOST:
            await asyncio.sleep(0.1)
    raise SystemExit("no node answers")


async def publish():
    """Ten at a time, each until it is confirmed."""
    open_ = list(range(COUNT))
    while open_:
        connection, channel, _ = await connect()

        async def send(number, channel=channel):
            message = aio_pika.Message(str(number).encode(), delivery_mode=2, headers={"from": "aio-pika"})
            await asyncio.wait_for(channel.default_exchange.publish(message, QUEUE), 20)
            open_.remove(number)

        try:
            while open_:
                if len(open_) <= COUNT // 2 and KILL:
                    await (await asyncio.create_subprocess_shell(KILL.pop())).wait()
                results = await asyncio.gather(*map(send, open_[:10]), return_exceptions=True)
                if errors := [one for one in results if one]:
                    raise errors[0]
        except LOST:
            pass
        if not connection.is_closed:
            await connection.close()


async def consume():
    while len(seen["done"]) < COUNT:
        connection, channel, queue = await connect()
        try:
            await channel.set_qos(prefetch_count=20)
            async with queue.iterator(timeout=5) as messages:
                async for message in messages:
                    number = int(message.body)
                    if number % 10 == 0 and number not in seen["requeued"]:
                        seen["requeued"].add(number)
                        await message.nack(requeue=True)
                        continue
                    assert message.headers["from"] == "aio-pika"
                    seen["twice"] += number in seen["done"]
                    if number % 10 or message.redelivered:  # what was put back has to say so
                        seen["done"].add(number)
                    await message.ack()
                    if len(seen["done"]) == COUNT:
                        break
        except LOST:
            pass
        if not connection.is_closed:
            await connection.close()


async def main():
    async with asyncio.timeout(300):
        await asyncio.gather(publish(), consume())
    connection, channel, _ = await connect()
    await channel.queue_delete(QUEUE)
    await connection.close()


asyncio.run(main())
print(json.dumps({name: len(one) if isinstance(one, set) else one for name, one in seen.items()}))

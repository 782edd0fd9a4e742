"""pika: python check.py HOST:PORT,HOST:PORT QUEUE ['command that kills a node']"""

import json
import subprocess
import sys
import threading
import time

import pika

ADDRESSES = sys.argv[1].split(",")
QUEUE = sys.argv[2]
KILL = sys.argv[3:]
COUNT = 300
connections = 0


def connect():
    global connections
    for turn in range(300):
        host, port = ADDRESSES[turn % len(ADDRESSES)].split(":")
        try:
            channel = pika.BlockingConnection(pika.ConnectionParameters(host, int(port), heartbeat=10)).channel()
            channel.queue_declare(QUEUE, durable=True, arguments={"x-queue-type": "quorum"})
            connections += 1
            return channel
        except pika.exceptions.AMQPError:
            time.sleep(0.1)
    raise SystemExit("no node answers")


def publish():
    """Each message until it is confirmed."""
    channel = None
    number = 0
    persistent = pika.BasicProperties(delivery_mode=2, headers={"from": "pika"})
    while number < COUNT:
        if number == COUNT // 2 and KILL:
            subprocess.run(KILL.pop(), shell=True, check=True)
        try:
            if channel is None:
                channel = connect()
                channel.confirm_delivery()
            channel.basic_publish("", QUEUE, str(number).encode(), persistent, mandatory=True)
            number += 1
        except pika.exceptions.AMQPError:
            channel = None


publisher = threading.Thread(target=publish, daemon=True)
publisher.start()
done, refused, again, until = set(), set(), 0, time.time() + 300
while len(done) < COUNT and time.time() < until:
    try:
        channel = connect()
        channel.basic_qos(prefetch_count=20)
        for told, properties, body in channel.consume(QUEUE, inactivity_timeout=1):
            if told is None and len(done) == COUNT:
                break
            if told is None:
                continue
            number = int(body)
            if number % 10 == 0 and number not in refused:
                refused.add(number)
                channel.basic_nack(told.delivery_tag, requeue=True)
                continue
            assert properties.headers["from"] == "pika"
            again += number in done
            if number % 10 or told.redelivered:  # what was put back has to say so; what was published twice does not
                done.add(number)
            channel.basic_ack(told.delivery_tag)
    except pika.exceptions.AMQPError:
        pass
publisher.join(5)
connect().queue_delete(QUEUE)
print(json.dumps({"done": len(done), "requeued": len(refused), "twice": again, "connections": connections}))
sys.exit(len(done) != COUNT)

"""Counts the words in the topic "lines", and writes each new count to the topic "counts". ``faust worker`` runs it."""

import os
from functools import partial

import faust

app = faust.App(
    "word-count",
    broker=[f"kafka://{address}" for address in os.environ["BOOTSTRAP"].split(",")],
    broker_session_timeout=10.0,  # until the partitions of a killed program are its successor's
    broker_heartbeat_interval=1.0,
    broker_commit_interval=0.5,
    processing_guarantee=os.environ["GUARANTEE"],
    topic_partitions=3,
    topic_replication_factor=3,
    web_enabled=False,
)
topic = partial(app.topic, key_type=str, value_type=str, key_serializer="raw", value_serializer="raw")
lines = topic("lines")
words = topic("words", internal=True)
counts = topic("counts")
totals = app.Table("totals", default=int)


@app.agent(lines)
async def split(stream):
    async for line in stream:
        for word in line.split():
            await words.send(key=word, value=word)


@app.agent(words)
async def count(stream):
    async for word in stream:
        totals[word] += 1
        await counts.send(key=word, value=str(totals[word]))

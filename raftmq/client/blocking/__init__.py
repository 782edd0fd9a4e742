"""The client for applications without an event loop. It runs the asynchronous client on a background thread.

    with raftmq.blocking.connect("127.0.0.1:9401") as client:
        client.sync.admin.create_topic("orders", partitions=3)
        with client.producer("orders") as producer:
            receipt = producer.send(b"hello", key=b"customer-7")
        with client.consumer("orders", start="earliest", until="high_watermark") as consumer:
            for record in consumer:
                print(record.value)

The parameters, errors and guarantees of each method are those of the asynchronous method with the same name. Most run
a coroutine on that thread and wait for it. Those that are called for each record or message do not wait, and exchange
batches with the thread through its ``mailbox``. A client can be shared between threads.
"""

from raftmq.client.blocking.client import BlockingClient, connect
from raftmq.client.blocking.consumers import BlockingConsumer, BlockingGroupConsumer
from raftmq.client.blocking.fake_message import FakeMessage
from raftmq.client.blocking.producer import BlockingProducer
from raftmq.client.blocking.receipts import DeliveryCallback
from raftmq.client.blocking.requester import BlockingRequester
from raftmq.client.blocking.table import BlockingTable
from raftmq.client.blocking.transactions import BlockingTransaction
from raftmq.client.blocking.worker import BlockingMessage, BlockingWorker

__all__ = [
    "BlockingClient",
    "BlockingConsumer",
    "BlockingGroupConsumer",
    "BlockingMessage",
    "BlockingProducer",
    "BlockingRequester",
    "BlockingTable",
    "BlockingTransaction",
    "BlockingWorker",
    "DeliveryCallback",
    "FakeMessage",
    "connect",
]

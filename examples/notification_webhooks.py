"""Notifications by webhook: the mail and SMS gateways are plain HTTP endpoints, which need no raftmq client.

    exchange "shop" ──> topic "mails" ──> raftmq queue push ──> POST /mails
                   └──> topic "texts" ──> raftmq queue push ──> POST /texts, which fails at first

The exchanges are those of notifications.py. The gateways verify each request with the package standardwebhooks.

Run it against a cluster: python examples/notification_webhooks.py 127.0.0.1:9401
"""

from __future__ import annotations

import asyncio
import base64
import json
import secrets
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

from aiohttp import web
from notifications import set_up
from standardwebhooks.webhooks import Webhook, WebhookVerificationError

import raftmq

CHANNELS = ("mails", "texts")


class Gateways:
    """Stands in for the services that send mails and text messages."""

    def __init__(self, secret: str) -> None:
        self.webhook = Webhook(secret)
        self.seen: set[str] = set()
        self.sent: asyncio.Queue[bytes] = asyncio.Queue()

    async def handle(self, request: web.Request) -> web.Response:
        channel, body = request.match_info["channel"], await request.read()
        try:
            self.webhook.verify(body, dict(request.headers), json_parse=False)
        except WebhookVerificationError:
            return web.Response(status=401)
        attempt = request.headers["raftmq-attempt"]
        if channel == "texts" and attempt == "1":
            return web.Response(status=500, headers={"Retry-After": "1"})
        # Delivery is at least once. A real service would store the id together with the effect.
        if request.headers["webhook-id"] not in self.seen:
            self.seen.add(request.headers["webhook-id"])
            print(f"{channel}: sent {body.decode()} in attempt {attempt}")
            self.sent.put_nowait(body)
        return web.Response(status=204)


async def main(address: str) -> None:
    secret = "whsec_" + base64.b64encode(secrets.token_bytes(32)).decode()
    gateways = Gateways(secret)
    app = web.Application()
    app.router.add_post("/{channel}", gateways.handle)
    server = web.AppRunner(app)
    async with raftmq.connect(address) as client, AsyncExitStack() as stack:
        await set_up(client)
        await server.setup()
        stack.push_async_callback(server.cleanup)
        await web.TCPSite(server, "127.0.0.1", 0).start()
        secret_file = Path(stack.enter_context(TemporaryDirectory()), "secrets")
        await asyncio.to_thread(secret_file.write_text, secret)
        for channel in CHANNELS:
            await client.queues.set_group(channel, "gateway", raftmq.QueueSettings())
            url = f"http://127.0.0.1:{server.addresses[0][1]}/{channel}"
            command = ["queue", "push", channel, "gateway", url, f"--secret-file={secret_file}", "--proxy="]
            worker = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "raftmq", *command, "--content-type=application/json", f"--bootstrap={address}"
            )
            stack.push_async_callback(worker.wait)
            stack.callback(worker.terminate)

        event = json.dumps({"order": secrets.token_hex(4)}).encode()
        await client.publish("shop", event, routing_key="orders.eu.created")
        for _ in CHANNELS:
            while await gateways.sent.get() != event:
                pass  # the topic also holds the events of earlier runs


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:9401"))

"""A fake ``python -m raftmq serve`` that only answers GetMetadata on the client port.

It is run in place of the interpreter: ``fake_node.py -m raftmq serve --node ID --config FILE``. A file beside the data
directory makes it misbehave: ``n1.deaf`` (ignores SIGTERM), ``n1.broken`` (exits at once), ``n1.alone`` (knows no
controller), ``n1.shut`` (serves no clients, and reports on its HTTP port what an operator must do), ``n1.strict``
(requires authentication, and reports on its HTTP port that it is ready).
"""

from __future__ import annotations

import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import grpc
import yaml

from raftmq.v1 import broker_pb2  # and nothing else of raftmq: dozens of these are started


def http_port(node: dict[str, Any], status: int, text: str) -> threading.Thread:
    class Page(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(status)
            self.end_headers()
            self.wfile.write(text.encode())

    address = (node["host"], node["http_port"])
    return threading.Thread(target=HTTPServer(address, Page).serve_forever, daemon=True)


def main() -> None:
    arguments = dict(zip(sys.argv[-4::2], sys.argv[-3::2], strict=True))
    entries = yaml.safe_load(Path(arguments["--config"]).read_text())["nodes"]
    (node,) = (entry for entry in entries if entry["id"] == int(arguments["--node"]))
    data = Path(node["data"])
    misbehaviour = {path.suffix for path in data.parent.glob(f"{data.name}.*")}
    if ".broken" in misbehaviour:
        sys.exit("cannot start: the disk is upside down")
    stopped = threading.Event()
    signal.signal(signal.SIGTERM, signal.SIG_IGN if ".deaf" in misbehaviour else lambda *_: stopped.set())

    nodes = [broker_pb2.NodeInfo(node_id=entry["id"]) for entry in entries]
    answer = broker_pb2.GetMetadataResponse(nodes=nodes, controller_node_id=0 if ".alone" in misbehaviour else 1)

    def metadata(_request: bytes, context: grpc.ServicerContext) -> bytes:
        if ".strict" in misbehaviour:
            context.abort(grpc.StatusCode.UNAUTHENTICATED, "who is calling?")
        return answer.SerializeToString()

    method = grpc.unary_unary_rpc_method_handler(metadata)
    server = grpc.server(ThreadPoolExecutor(1))
    server.add_generic_rpc_handlers(
        (grpc.method_handlers_generic_handler("raftmq.v1.Broker", {"GetMetadata": method}),)
    )
    if ".shut" in misbehaviour:
        reason = f"run 'raftmq cluster repair-node {node['id']}'"
        http_port(node, 503, f"[-] cluster: not in a cluster yet: {reason}\n[-] replicas: not open yet\n").start()
    else:
        if ".strict" in misbehaviour:
            http_port(node, 200, "ok\n").start()
        server.add_insecure_port(f"{node['host']}:{node['client_port']}")
    server.start()
    print(f"node {node['id']} is up", flush=True)
    while not stopped.wait(0.05):  # a handler runs only between waits: another thread may have got the signal
        pass
    server.stop(None)


main()

"""The image's health check: exit with 0 if the node in this container is ready, and otherwise print why not.

It uses only the standard library, because it runs every few seconds. If a file sets another `http_port`, pass that port
as an argument.
"""

import os
import ssl
import sys
from http.client import HTTPConnection, HTTPException, HTTPSConnection

TIMEOUT_S = 4


def main() -> int:
    port = int(sys.argv[1] if len(sys.argv) > 1 else os.environ.get("RAFTMQ_CFG_NODES_HTTP_PORT", "9601"))
    # The certificate is not verified: the request stays on loopback and carries no credentials.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    for connection in (
        HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S),
        HTTPSConnection("127.0.0.1", port, timeout=TIMEOUT_S, context=context),
    ):
        try:
            connection.request("GET", "/readyz")
            response = connection.getresponse()
            print(response.read().decode(), end="")
        except OSError, HTTPException:
            continue
        return 0 if response.status == 200 else 1
    print(f"no response on port {port}")
    return 1


if __name__ == "__main__":
    sys.exit(main())

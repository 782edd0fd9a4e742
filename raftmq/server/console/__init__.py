"""The web console: a single-page application on the node's HTTP port, and the JSON API that it uses.

    browser ──POST /api/Queue/Redrive, JSON──> gateway ──> dispatcher: routed, authorized and audited like a gRPC call
       └──GET /, /static/...──> static/, which `make console` builds from web/

Any program can call every unary method of ``raftmq.v1`` in this way. The page has no logic of its own: it shows the
responses of the services, next to the command that does the same.
"""

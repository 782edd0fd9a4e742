"""The console in the browser: one page at the node's http port, and the API that it uses.

    browser ──POST /api/Queue/Redrive, JSON──> gateway ──> this node's calls, as a gRPC client's: routed, checked, noted
       └──GET /, /static/...──> static/, which `make console` builds of web/

Every method of ``raftmq.v1`` without streams can be called so, by any program. The page has no knowledge of its own: it
shows what the services answer, and next to it the command that does the same.
"""

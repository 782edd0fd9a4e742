"""A shop that charges each order once, whichever process or node fails. docs/build/services.md explains it.

    web ──> outbox ──relay──> "orders" ──> saga ──request──> "charges" ──> bank
     │                                      │ one transaction
     │                                      ├──> "order-events" ──> view of each order's status
     └── sends a receipt again ─────────────┴──> "mails" ──> mail provider

Run it in the folder above this one, against a local cluster (`raftmq up`):

    export RAFTMQ_BOOTSTRAP=127.0.0.1:9401
    raftmq definitions apply shop/definitions.yml
    python -m shop.workers &
    uvicorn shop.web:app
"""

"""The AMQP 0-9-1 wire format: frames, methods, field tables, message envelopes and reply codes."""

"""Kafka's wire format: framing, the codec, the declarations of all messages, and error codes."""

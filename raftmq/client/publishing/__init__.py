"""Sending without a producer: publishing to exchanges, message ids and request-reply."""

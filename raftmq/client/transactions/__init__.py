"""Transactions, which commit records, offsets and acknowledgements atomically."""

"""The commands that send and receive records."""

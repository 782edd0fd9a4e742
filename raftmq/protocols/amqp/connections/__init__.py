"""Connections and their channels, with publishing, consuming and flow control."""

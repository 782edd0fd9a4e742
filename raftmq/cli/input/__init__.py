"""Readers for the text, CSV and JSON that users pass to the commands that send records."""

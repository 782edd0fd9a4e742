"""The commands that write, verify and restore backups."""

"""The deterministic state of consumer groups: members, partition assignments and committed offsets. See README.md."""

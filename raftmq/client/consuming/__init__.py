"""The readers of a log: consumers, members of consumer groups, and tables."""

"""Presents the result of a run, on the terminal and as an HTML page with charts."""

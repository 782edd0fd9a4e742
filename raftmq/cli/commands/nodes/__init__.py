"""The commands that configure, start and stop nodes."""

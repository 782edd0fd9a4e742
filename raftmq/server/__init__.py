"""The node as a process: startup and shutdown (``main``), metrics, health checks, logs and the web console."""

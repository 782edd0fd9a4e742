"""The ``raftmq`` command line.

``commands`` has a module for each command, ``main.py`` assembles them, and ``command_runner.py`` has the code that they
share. Results go to stdout. Progress, hints and errors go to stderr.
"""

"""Re-exports `raftmq.client.blocking`, the client for applications without an event loop, as ``raftmq.blocking``."""

import sys

from raftmq.client import blocking
from raftmq.client.blocking import *  # noqa: F403  for type checkers

sys.modules[__name__] = blocking  # both import paths give the same module object

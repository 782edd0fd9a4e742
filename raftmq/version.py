"""The version of raftmq. docs/operate/upgrading.md describes its forms."""

from importlib import import_module

NEXT_RELEASE = "0.9.0"
"""The release that this source leads up to. Raise it in the first commit after a release."""

try:
    __version__: str = import_module("raftmq._version").__version__  # every build and installation writes this file
except ModuleNotFoundError:
    __version__ = f"{NEXT_RELEASE}.dev0+unknown"

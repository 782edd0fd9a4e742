"""Writes the zone of the pod's machine to a file, from which the node takes its rack.

The arguments are the machine's name, the label that holds its zone, and the file.
"""

import sys
from pathlib import Path

import kubernetes_api as api

if __name__ == "__main__":
    machine, label, file = sys.argv[1:]
    Path(file).write_text(api.call("GET", f"/api/v1/nodes/{machine}")["metadata"]["labels"][label])

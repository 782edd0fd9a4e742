"""Runs before Helm changes a release. It checks the new configuration, and does what a StatefulSet cannot do itself.

If it fails, Helm stops. Each step can be repeated. Only lowering ``replicas`` needs a working cluster, so an upgrade
can still repair a broken one.
"""

import asyncio
import os
import sys
import time
from pathlib import Path
from typing import Any

import kubernetes_api as api
import membership
import yaml

from raftmq.config import ClusterConfig, ConfigError, load
from raftmq.errors import RaftmqError
from raftmq.server.definitions.file_schema import read_definitions

RELEASE = os.environ["RELEASE"]
POLL_S = 0.5


def check_definitions(file: Path) -> None:
    """Check all but the passwords, whose Secrets may not exist yet. Raises ConfigError."""
    definitions, problems = read_definitions(file), []
    variables = os.environ["NODE_VARIABLES"].split()
    for name, user in definitions.users.items():
        if (user.password_file is None) == (user.password_env is None):
            problems.append(f"users.{name}: a user needs exactly one of 'password_file' and 'password_env'")
        elif user.password_env is not None and user.password_env not in variables:
            problems.append(f"users.{name}.password_env: extraEnv has no variable {user.password_env}")
    for position, acl in enumerate(definitions.acls):
        try:
            acl.rules()
        except (ValueError, RaftmqError) as error:
            problems.append(f"acls[{position}]: {error}")
    if problems:
        raise ConfigError(file.name, problems)


def installed_nodes(running: Any) -> int:
    """Return the number of nodes before this change, or 0 for a new release.

    The StatefulSet alone does not tell, because it may have been scaled by hand, or deleted by `orphan_pods`.
    """
    installed = api.call("GET", api.config_map(RELEASE))
    configured = len(yaml.safe_load(installed["data"]["cluster.yml"])["nodes"]) if installed else 0
    return max(configured, running["spec"]["replicas"] if running else 0)


def check_no_volume_is_left_out(config: ClusterConfig) -> None:
    """Refuse to install fewer nodes on the volumes of an uninstalled release, which would drop nodes undrained."""
    if api.call("GET", api.claim(RELEASE, len(config.nodes) + 1)):
        raise SystemExit(
            f"the claim data-{RELEASE}-{len(config.nodes)} may belong to a node that was not drained: install with "
            "one replica for each claim, and lower replicas in an upgrade"
        )


def scale_down(config: ClusterConfig, nodes_before: int) -> None:
    """Remove the surplus nodes while their pods still run. Their volumes can never rejoin, so they are deleted."""
    for node in asyncio.run(membership.remove_nodes_above(len(config.nodes))):
        if node <= nodes_before:
            api.call("DELETE", api.claim(RELEASE, node))


def grow_volumes(config: ClusterConfig, size: str) -> None:
    """Grow the claims. A claim is never shrunk, so that a rollback works."""
    for node in config.nodes:
        claim = api.call("GET", api.claim(RELEASE, node.id))
        if claim and _bytes(_size(claim)) < _bytes(size):
            api.call("PATCH", api.claim(RELEASE, node.id), {"spec": {"resources": {"requests": {"storage": size}}}})
            print(f"the volume of node {node.id} grows to {size}")


def orphan_pods() -> None:
    """Delete the StatefulSet without its pods. Helm then creates it again, and it adopts the running pods.

    That is the only way to change its claim template. Helm cannot change its update strategy either, because
    server-side apply keeps the defaults of the previous one.
    """
    api.call("DELETE", api.stateful_set(RELEASE), {"propagationPolicy": "Orphan"})
    while api.call("GET", api.stateful_set(RELEASE)):
        time.sleep(POLL_S)


def _size(claim: Any) -> str:
    return str(claim["spec"]["resources"]["requests"]["storage"])


def _bytes(quantity: str) -> float:
    for power, letter in enumerate("KMGTPE", start=1):
        if quantity.endswith(f"{letter}i"):
            return float(quantity[:-2]) * 2.0 ** (10 * power)
        if quantity.upper().endswith(letter):
            return float(quantity[:-1]) * 10.0 ** (3 * power)
    return float(quantity[:-1]) / 1000 if quantity.endswith("m") else float(quantity)


def change_stateful_set(config: ClusterConfig, running: Any) -> None:
    size, nodes_before = os.environ["VOLUME_SIZE"], installed_nodes(running)
    size_before = _size(running["spec"]["volumeClaimTemplates"][0]) if running else size
    has_fewer_nodes, has_new_size = len(config.nodes) < nodes_before, round(_bytes(size)) != round(_bytes(size_before))
    has_other_strategy = bool(running) and running["spec"]["updateStrategy"]["type"] != "OnDelete"
    if has_fewer_nodes and (has_new_size or has_other_strategy):
        # A drain can outlast Helm's timeout, and then nothing would create the StatefulSet again.
        first = "change persistence.size" if has_new_size else "upgrade the chart"
        raise SystemExit(f"{first} first, and lower replicas in a second upgrade")
    if has_fewer_nodes and running and not running["spec"]["replicas"]:
        raise SystemExit(
            f"nodes must run to be drained: run 'kubectl scale statefulset/{RELEASE} --replicas={nodes_before}' first"
        )
    if not nodes_before:
        check_no_volume_is_left_out(config)
    elif has_fewer_nodes:
        scale_down(config, nodes_before)
    elif has_new_size:
        grow_volumes(config, size)
        orphan_pods()
    elif has_other_strategy:
        orphan_pods()


def main() -> None:
    file = Path(os.environ["RAFTMQ_CONFIG"])
    config = load(file)
    check_definitions(file.with_name("definitions.yml"))
    print("the configuration is valid")
    running = api.call("GET", api.stateful_set(RELEASE))
    if "RESTORE_URL" in os.environ:
        import restore

        restore.plan(config, running)
    change_stateful_set(config, running)


if __name__ == "__main__":
    try:
        main()
    except (ConfigError, RaftmqError) as failure:
        sys.exit(str(failure))

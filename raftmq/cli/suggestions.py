"""Suggests the raftmq equivalents of commands and options that users know from other brokers' tools."""

from __future__ import annotations

from collections.abc import Sequence

_COMMANDS = {
    "status": "'raftmq cluster status' shows the state of the cluster",
    "health": "'raftmq cluster status' shows the state of the cluster",
    "nodes": "'raftmq cluster status' shows the nodes",
    "start": "'raftmq up' starts the nodes on this machine, 'raftmq serve' a single one",
    "stop": "'raftmq down' stops the nodes that 'raftmq up' started",
    "subscribe": "'raftmq consume TOPIC --follow' prints new records as they arrive",
    "send": "'raftmq produce TOPIC' sends each line of standard input",
}
_OPTIONS = {
    "--from-beginning": "'--from earliest' reads from the first record on",
    "--bootstrap-server": "'--bootstrap HOST:PORT' sets the node to connect to",
    "--bootstrap-servers": "'--bootstrap HOST:PORT[,...]' sets the nodes to connect to",
    "--broker-list": "'--bootstrap HOST:PORT[,...]' sets the nodes to connect to",
    "--topic": "the topic is a positional argument: raftmq {verb} TOPIC",
    "-t": "the topic is a positional argument: raftmq {verb} TOPIC",
    "--max-messages": "'--max N' stops after N records",
    "-m": "records come from files or standard input: echo hello | raftmq {verb} TOPIC",
    "--message": "records come from files or standard input: echo hello | raftmq {verb} TOPIC",
}
_WITH_TOPIC_OPTION = ("acl", "exchange", "group")


def suggestion_for(arguments: Sequence[str]) -> str:
    """Return a hint with raftmq's equivalent of another tool's command or option, or "" if there is none."""
    if not arguments:
        return ""
    verb, *others = arguments
    if verb in _COMMANDS:
        return _COMMANDS[verb]
    if verb in _WITH_TOPIC_OPTION:
        others = [word for word in others if word.partition("=")[0] not in ("--topic", "-t")]
    templates = (_OPTIONS.get(word.partition("=")[0], "") for word in others)
    return next((template.format(verb=verb) for template in templates if template), "")

"""Strings that look like module paths, but that other nodes, certificates and applications depend on.

A refactoring that renames one of them passes all other tests, and breaks rolling upgrades.
"""

import ast
import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.extended

PACKAGE = Path(__file__).parent.parent / "raftmq"

PEER_METHODS = {
    "amqp": "Call Put Tell",
    "controller": "AllocateProducerIds AwaitImage ChangeGroup CreateGroupsTopic CreateTransactionsTopic "
    "EnsureQueueGroup EnsureSecret EnsureSessionKey ImageVersion InspectGroup MeasureNode ReadSessionKey "
    "RecordDefinitions RegisterNode RegisterProcess ReportAclEnforcement SetShareGroup UnusedFor WitnessEpoch",
    "coordinator": "EndTransactions ReadPositions",
    "queues": "Watch",
    "quotas": "ReadDemands",
    "repair": "AskToRebuild FetchCopies GiveUpLost OfferCopies VerifyReplica",
    "recovery": "GiveUp GivenUp LeadAlone StandBack Survey",
}
"""Add new methods here. A released method keeps its name."""
CERTIFICATE_DOMAIN = "internal"
LOGGERS = "audit producer queue"


def strings_that_begin_with_the_package() -> set[str]:
    quoted = re.compile(r'"raftmq\.[\w./]+"')
    sources = (path.read_text(encoding="utf-8") for path in PACKAGE.rglob("*.py") if "_pb2" not in path.name)
    return {ast.literal_eval(found).removeprefix("raftmq.") for source in sources for found in quoted.findall(source)}


def test_peer_rpc_names_certificate_domain_and_logger_names_are_unchanged_from_earlier_releases():
    found = strings_that_begin_with_the_package()
    methods = {f"{service}/{method}" for service, names in PEER_METHODS.items() for method in names.split()}
    assert {name for name in found if "/" in name} == methods
    assert {CERTIFICATE_DOMAIN, *LOGGERS.split()} <= found

"""Every new gRPC method must be listed in LEVELS and in the table of proto/README.md."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from raftmq.common.rpc import services
from raftmq.node.broker.broker_service import API_LEVEL
from tests.support.releases import RELEASES, Release

ROOT = Path(__file__).parents[3]

LEVELS = {
    1: "Broker: Produce Fetch ListOffsets InitProducer GetMetadata GetServerInfo; "
    "Admin: CreateTopic DeleteTopic ListTopics DescribeTopic; Cluster: DescribeCluster ListReplicas TransferLeader",
    2: "Broker: ProduceStream Subscribe",
    3: "Cluster: AddNode DrainNode RemoveNode MoveReplica RepairNode ListOperations GetOperation CancelOperation",
    4: "Admin: AlterTopic",
    5: "Broker: DescribeProducers",
    6: "Queue: Receive Ack Release Retry Park Extend SetGroup DeleteGroup ListGroups DescribeGroup Peek Redrive "
    "SeekGroup ResumeGroup CancelScheduled Work AckAndPublish FindProcessedKeys; "
    "Exchanges: DeclareExchange DeleteExchange Bind Unbind ListExchanges TraceRoute Publish; "
    "Groups: Heartbeat Poll CommitOffsets FetchOffsets ListConsumerGroups DescribeConsumerGroup ResetOffsets "
    "DeleteOffsets DeleteConsumerGroup; Admin: SetQuota DeleteQuota ListQuotas",
    7: "Cluster: RaiseClusterVersion Recover; Backup: GetLogEnd ReadLog ReadState",
    8: "Access: Login WhoAmI SetUser DeleteUser ListUsers AddRules RemoveRules ListRules",
    9: "Admin: DeleteRecords; Queue: DropParked; Monitoring: GetOverview GetHistory ListTopicActivity "
    "ListGroupActivity ListQueueActivity Explain TraceRecord SearchRecords",
    10: "Access: Logout; Cluster: Balance",
    11: "Transactions: BeginTransaction EndTransaction Enlist ListTransactions DescribeTransaction AbortTransaction",
    12: "Admin: CreateTopics; Queue: Purge ListTemporaryQueues; Plans: MakePlan ApplyPlan; "
    "Monitoring: ScanPartition FindKey ListConcerns CountDeadLetters ListMessages DescribeSettings",
    13: "Access: CreateAccessKey DeleteAccessKey ListAccessKeys",
    14: "Admin: CreateVirtualHost DeleteVirtualHost ListVirtualHosts SetPolicy DeletePolicy ListPolicies; "
    "Connections: ListConnections CloseConnection; Queue: MoveBack; Access: AlterScramCredentials; "
    "Mirrors: AppendMirrored ReportSource DescribeMirror FenceMirror PromoteTopic",
    15: "Backup: ListLogEnds; "
    "Admin: AlterVirtualHost; Mirrors: VerifySeals SignRecords DescribeLineage DemoteTopic DemotePartition "
    "ReplaceTopic ListQueuePages ReadQueueRange BeginQueueCopy WriteQueueRange",
    16: "Cluster: GiveUpLostRecords",
    17: "Cluster: RestoreLostRecords ChangeReplicationFactor",
    18: "",
    19: "Access: DisableAcls; Exchanges: PublishMany",
}
"""What each level brought. Rows of levels that were released stay as they are."""


def list_methods(up_to_level: int) -> list[str]:
    return [
        f"{service}.{method}"
        for level, row in LEVELS.items()
        if level <= up_to_level
        for service, methods in (part.split(": ") for part in row.split("; ") if part)
        for method in methods.split()
    ]


def search_release(release: Release, pattern: str, path: str) -> str:
    command = ["git", "grep", "-h", "-E", pattern, release.commit, "--", path]
    return subprocess.check_output(command, cwd=ROOT, text=True)


def test_every_grpc_method_is_listed_under_exactly_one_api_version() -> None:
    brought = list_methods(API_LEVEL)
    assert len(brought) == len(set(brought))
    assert set(brought) == {f"{service.name}.{method.name}" for service in services() for method in service.methods}


def test_grpc_api_version_constant_is_the_latest_version_and_the_readme_lists_every_version() -> None:
    assert max(LEVELS) == API_LEVEL
    listed = re.findall(r"^\| (\d+) \|", (ROOT / "proto/README.md").read_text(), re.MULTILINE)
    assert [int(level) for level in listed] == sorted(LEVELS)


@pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.version)
def test_release_has_every_method_of_the_level_that_it_reports(release: Release) -> None:
    command = ["git", "cat-file", "-e", release.commit]
    if shutil.which("git") is None or subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode:
        pytest.skip("needs git and the history of the repository")
    level = int(search_release(release, "^API_LEVEL = ", "raftmq").rpartition("=")[2])
    methods = re.findall(r"rpc (\w+)", search_release(release, "^ +rpc ", "proto/raftmq/v1"))
    assert {name.partition(".")[2] for name in list_methods(level)} - set(methods) == set()

"""Each runbook brings a broken cluster back with the commands on its page, and they print what the page shows.

The tests share one cluster with TLS, and leave it healthy and with the same records.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import yaml

from tests.integration.deployment import CERTS, CONFIG, Deployment
from tests.integration.hosts import hosts, why_missing
from tests.integration.runbook import Runbook, shows

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]

ADDRESSES = {f"mq{number}": f"10.0.1.1{number}" for number in (1, 2, 3, 4)}
NODES = (1, 2, 3)
DATA = "/var/lib/raftmq"
ORDERS = 1200
PAYMENTS = 400
RECORD_BYTES = 4000


def produce(site: Deployment, topic: str, count: int) -> None:
    site.run(f"seq -f %0{RECORD_BYTES}g {count} | raftmq produce {topic}")


def consume(site: Deployment, topic: str) -> list[int]:
    return sorted(map(int, site.run(f"raftmq consume {topic} 2>/dev/null | sed 's/^0*//'").split()))


def wait_until_healthy(site: Deployment) -> None:
    site.until(lambda: site.status().startswith("healthy"))


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    """Three nodes with the topic "orders", and a spare host. Each has a small disk, which a test can fill."""
    if reason := why_missing():
        pytest.skip(reason)
    folder = tmp_path_factory.mktemp("runbooks")
    with hosts(list(ADDRESSES.values()), folder) as machines:
        made = Deployment(machines, ADDRESSES, folder)
        for host in machines:
            host.run("mount -t tmpfs -o size=512M,mode=755 data /var/lib")
        made.run("raftmq init /etc/raftmq --cluster production --hosts mq1,mq2,mq3 --tls")
        config = yaml.safe_load(made.run(f"cat {CONFIG}"))
        config["limits"] = {"checkpoint_bytes": 2**20}  # Records soon reach segment files.
        for number in NODES:
            made.write(number, CONFIG, yaml.safe_dump(config))
            made.copy_certificates(number)
            made.serve(number)
        wait_until_healthy(made)
        made.run("raftmq topic create orders && raftmq certs client reports")
        produce(made, "orders", ORDERS)
        yield made
    for process in made.processes.values():
        process.wait(60)  # They have ended with their hosts.


@contextmanager
def runbook(name: str, site: Deployment) -> Iterator[Runbook]:
    """Yield a page. Afterwards, all its commands must have run, and no order may be missing."""
    page = Runbook(name, site)
    yield page
    assert [step.commands for step in page.steps if not step.has_run] == []
    assert consume(site, "orders") == list(range(1, ORDERS + 1))


def lose_disk(site: Deployment, number: int) -> None:
    site.stop(number, "KILL")
    site.run(f"rm -r {DATA}/*", number)


def assert_explain_names_the_runbook(site: Deployment, subject: str, name: str) -> None:
    site.until(lambda: f"docs/operate/runbooks/{name}.md" in site.run(f"raftmq explain {subject} || true"))


def test_rolling_restart(site: Deployment) -> None:
    before = {number: site.count(number, "event='stopped'") for number in NODES}
    with runbook("rolling-restart", site) as page:
        page.follow("Checks")
        for number in reversed(NODES):
            page.follow("Steps", node=number)
        page.follow("If a step stalls")
    assert all(site.count(number, "event='stopped'") == was + 1 for number, was in before.items())


def test_adding_and_removing_a_node(site: Deployment) -> None:
    original = site.run(f"cat {CONFIG}")
    with runbook("add-node", site) as page:
        page.follow("Checks")
        config = yaml.safe_load(original)
        config["nodes"] += yaml.safe_load(page.yaml)
        site.write(1, CONFIG, yaml.safe_dump(config))
        page.follow("Steps")
    with runbook("remove-node", site) as page:
        page.follow("Checks", "Steps", "If a step stalls")
    site.write(1, CONFIG, original)


def test_lost_disk(site: Deployment) -> None:
    lose_disk(site, 3)
    with runbook("lost-disk", site) as page:
        page.follow("Symptom", "Checks")
        assert_explain_names_the_runbook(site, "node 3", "lost-disk")
        page.follow("Steps")


def fill_disk(site: Deployment, number: int) -> None:
    """Let another program leave 20 MB, which is below the limit of 5 %. That fails if the node takes more meanwhile."""

    def is_filled() -> bool:
        site.run("mkdir -p /var/lib/dumps && rm -f /var/lib/dumps/core", number)
        free = int(site.run("df --block-size=1 --output=avail /var/lib | tail -n 1", number))
        return not site.run(f"fallocate --length {free - 20_000_000} /var/lib/dumps/core || echo failed", number)

    site.until(is_filled)


def test_full_disk(site: Deployment) -> None:
    site.run("raftmq topic create clicks")
    produce(site, "clicks", 12_000)
    with runbook("full-disk", site) as page:
        fill_disk(site, 3)
        page.follow("Symptom", "Checks")
        assert_explain_names_the_runbook(site, "node 3", "full-disk")
        page.follow("Free or add space", "Check the result")
        fill_disk(site, 3)
        page.follow("Symptom", "Delete records", "Check the result")
    site.run("rm -r /var/lib/dumps", 3)
    site.run("raftmq topic delete clicks --yes")


def segment_files(site: Deployment, number: int) -> set[str]:
    return set(site.run(f"find {DATA}/db/segments -name '*.seg'", number).split())


def lose_first_payments(site: Deployment) -> None:
    """Create the topic "payments", back it up, and delete its first segment file on every node."""
    site.run("raftmq topic create payments --partitions 1")
    before = {number: segment_files(site, number) for number in NODES}
    produce(site, "payments", PAYMENTS)
    site.until(lambda: all(segment_files(site, number) - before[number] for number in NODES))
    site.run("rm -rf /var/backups/nightly && raftmq backup /var/backups/nightly")
    for number in NODES:
        assert site.stop(number, "TERM") == 0
    for number in NODES:
        # A file's name begins with its replica's generation, and the new topic has the highest.
        site.run(f"cd {DATA}/db/segments && rm $(ls | sort -t - -k 1,1nr -k 2 | head -n 1)", number)
        site.serve(number)
    site.until(lambda: "DATA_LOSS" in site.run("raftmq consume payments --max 1 || true"))


def test_damaged_data(site: Deployment) -> None:
    with runbook("damaged-data", site) as page:
        lose_first_payments(site)
        page.follow("Checks")
        assert_explain_names_the_runbook(site, "partition payments 0", "damaged-data")
        page.follow("Restoring lost records")
        assert consume(site, "payments") == list(range(1, PAYMENTS + 1))

        site.run("raftmq topic delete payments --yes")
        lose_first_payments(site)
        page.follow("Checks", "Giving up lost records")
        last_lost = int(page.printed["offsets"].split()[-1]) + 1
        assert consume(site, "payments") == list(range(last_lost + 1, PAYMENTS + 1))

        site.stop(3, "TERM")
        site.run(f"rm {DATA}/db/*.sst", 3)
        site.serve(3)
        assert site.processes["node-3"].wait(120) in (70, 78)
        page.follow("Rebuilding a damaged node")
    site.run("raftmq topic delete payments --yes")


def test_network_partition(site: Deployment) -> None:
    rules = "type filter hook input priority filter; tcp dport 9501 drop; tcp sport 9501 drop;"
    site.run(f"nft add table inet maintenance && nft 'add chain inet maintenance input {{ {rules} }}'", 3)
    with runbook("network-partition", site) as page:
        page.follow("Symptom", "Checks")
        assert_explain_names_the_runbook(site, "node 3", "network-partition")
        page.follow("Steps")


def test_saturated_node(site: Deployment) -> None:
    site.run("raftmq topic create exports && raftmq acl grant reports producer --topic exports")
    client = Path(__file__).with_name("flooding_client.py")
    site.spawn(1, "flood", f"{sys.executable} {client} {CERTS}/reports.pem exports")
    with runbook("saturated-node", site) as page:
        try:
            page.follow("Symptom", "Checks", "Steps")
            site.until(lambda: re.match(r"degraded: (?!.*saturated)", site.status(), re.DOTALL) is not None)
        finally:
            site.signal(1, "flood", "KILL")
        page.follow("Afterwards")
    site.run("raftmq topic delete exports --yes")


def test_renewing_certificates(site: Deployment) -> None:
    site.run("raftmq certs renew --valid-for 10d")
    for number in NODES:
        site.copy_certificates(number)
        site.signal(number, f"node-{number}", "HUP")
    with runbook("renew-certificates", site) as page:
        page.follow("Symptom", "Checks")
        assert_explain_names_the_runbook(site, "node 1", "renew-certificates")
        page.follow("Steps")


def test_lost_majority(site: Deployment) -> None:
    for number in (2, 3):
        lose_disk(site, number)
    with runbook("lost-majority", site) as page:
        page.follow("Symptom", "Checks")
        assert_explain_names_the_runbook(site, "cluster", "lost-majority")
        page.follow("Steps")


@pytest.mark.parametrize(
    ("output", "is_shown"),
    [
        ("healthy: 3 nodes; node 2 has 1 replica, 20 kB\nand more", True),
        ("healthy: 4 nodes; node 2 has 7 replicas, 1.5 MB", False),
        ("healthy: 3 nodes; node 1 has 7 replicas, 1.5 MB", False),
        ("not healthy: 3 nodes; node 2 has 7 replicas, 1.5 MB", False),
    ],
)
def test_output_may_differ_from_the_page_only_in_figures_that_vary(output: str, is_shown: bool) -> None:
    assert shows("healthy: 3 nodes; node 2 has\n7 replicas, 1.5 MB\n...", output) == is_shown

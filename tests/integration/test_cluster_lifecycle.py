"""A cluster's first years, by the commands of the manual, on hosts with names, TLS and ACLs.

It starts with one node, grows to three, renews its certificates, rotates its CA, replaces a host and is upgraded. An
application uses all four protocols throughout.
"""

from __future__ import annotations

import json
import re
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from raftmq.core.metadata.feature_gates import CLUSTER_VERSION
from tests.integration.containers.runtime import access_key
from tests.integration.deployment import CERTS, CONFIG, ROOT, Deployment, manual
from tests.integration.hosts import hosts, why_missing

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(1800)]

ADDRESSES = {"mq1": "10.0.1.11", "mq2": "10.0.2.12", "mq3": "10.0.3.13"}
PROTOCOLS = ("grpc", "kafka", "amqp", "sqs")
PASSWORD = "correct horse battery"
ADD_NODE = "operate/runbooks/add-node.md"
APP = "/opt/billing"


class Site(Deployment):
    """Three hosts, their operator and the application."""

    def give_application_its_files(self) -> None:
        for name in ("ca.pem", "billing.pem"):
            self.run(f"mkdir -p {APP} && cp {CERTS}/{name} {APP}/new && mv {APP}/new {APP}/{name}")

    def set_up(self, number: int) -> None:
        """Give a new host its files, start its node, and wait until that asks to join."""
        self.write(number, CONFIG, self.run("cat /etc/raftmq/that.yml"))
        self.copy_certificates(number)
        self.serve(number)
        before = self.count(number, "not in a cluster yet") + self.count(number, "serving clients")
        self.until(lambda: self.count(number, "not in a cluster yet") + self.count(number, "serving clients") > before)

    # -- what the operator and the application see -------------------------------------------------------------------

    def reported(self, protocol: str, what: str) -> list[str]:
        return re.findall(rf"^{protocol} {what} (.*)\n", (self.logs / "application.log").read_text(), re.MULTILINE)

    def errors(self) -> list[str]:
        return self.reported(r"\w+", "failed")

    def settle(self) -> None:
        """Wait until the cluster is healthy, and each protocol has sent through every host again."""
        self.until(lambda: self.status().startswith("healthy"))
        wanted = {protocol: len(self.reported(protocol, "sent")) + len(self.hosts) for protocol in PROTOCOLS}
        self.until(lambda: all(len(self.reported(protocol, "sent")) >= least for protocol, least in wanted.items()))


def start_with_one_node(site: Site) -> None:
    site.run(manual("operate/deploying.md", "/opt/raftmq/bin/raftmq init").replace(",".join(ADDRESSES.values()), "mq1"))
    site.copy_certificates(1)
    site.serve(1)
    site.until(lambda: site.status().startswith("healthy"))
    site.run(manual("operate/deploying.md", "/opt/raftmq/bin/raftmq certs client"))
    site.run(f"echo {PASSWORD} | {manual('operate/security.md', 'raftmq user add billing')}")
    site.run("raftmq acl allow billing all --topic 'shop-*' --group '*' --exchange '*'")
    site.run("raftmq topic create shop-grpc && raftmq topic create shop-kafka && raftmq queue create shop-grpc billing")
    site.give_application_its_files()
    key = access_key(site.run("raftmq user add-key billing 2>/dev/null"))
    files = {"ca": f"{APP}/ca.pem", "bundle": f"{APP}/billing.pem"}
    settings = json.dumps({"hosts": list(ADDRESSES), "password": PASSWORD, "key": key, **files})
    site.spawn(
        1, "application", shlex.join([sys.executable, str(Path(__file__).with_name("life_clients.py")), settings])
    )


def grow_to_three_nodes(site: Site) -> None:
    config = yaml.safe_load(site.run(f"cat {CONFIG}"))
    config["nodes"] += [config["nodes"][0] | {"id": number, "host": f"mq{number}"} for number in (2, 3)]
    site.write(1, "/etc/raftmq/that.yml", yaml.safe_dump(config))
    site.run(f"RAFTMQ_CONFIG=/etc/raftmq/that.yml {manual(ADD_NODE, 'raftmq certs create')}")
    add = manual(ADD_NODE, "raftmq cluster add-node 4")
    for number in (2, 3):
        site.set_up(number)
        site.run(add.replace("4", str(number)))
    site.until(lambda: "replication_factor=3" in site.status())
    for protocol in PROTOCOLS:
        site.run(
            manual("operate/operating.md", "raftmq topic alter orders replication").replace(
                "orders", f"shop-{protocol}"
            )
        )
    site.until(lambda: "one failure" not in site.status())
    site.run(manual("operate/operating.md", "raftmq cluster balance"))
    site.run("raftmq topic create shop-later")
    assert json.loads(site.run("raftmq topic describe shop-later --json"))["replication_factor"] == 3


def change_certificates(site: Site, command: str) -> None:
    """Run a command, and hand out its files. The application gets them last, and no request fails."""
    errors = site.errors()
    loaded = {number: site.count(number, "new certificates in use") for number in site.hosts}
    site.run(command)
    for number in site.hosts:
        site.copy_certificates(number)
        site.signal(number, f"node-{number}", "HUP")
    site.until(lambda: all(site.count(number, "new certificates in use") > was for number, was in loaded.items()))
    site.settle()
    site.give_application_its_files()
    site.settle()
    assert site.errors() == errors


def renew_certificates(site: Site) -> None:
    use_expiring = f"RAFTMQ_TLS={CERTS}/expiring.pem raftmq whoami --bootstrap mq2:9401"
    site.run(f"raftmq certs client expiring --valid-for 3d && {use_expiring}")
    site.until(lambda: "'expiring'" in site.status())
    site.hosts[3].run(f"chown root {CERTS}/node-3.key && chmod 600 {CERTS}/node-3.key")
    site.until(lambda: "node-3.key" in site.status())
    files = f"{CERTS}/billing.pem {CERTS}/node-3.pem"
    before = site.run(f"cksum {files}").splitlines()
    change_certificates(site, manual("operate/security.md", "raftmq certs renew"))
    assert not set(before) & set(site.run(f"cksum {files}").splitlines())
    site.run(use_expiring)
    site.until(lambda: "'expiring'" not in site.status())


def rotate_the_ca(site: Site) -> None:
    site.run(f"cp {CERTS}/billing.pem /opt/old.pem")
    for beginning in ("raftmq certs authority ", "raftmq certs renew ", "raftmq certs authority --drop-old"):
        change_certificates(site, manual("operate/security.md", beginning))
    assert "TLS_FAILED" in site.run("RAFTMQ_TLS=/opt/old.pem raftmq whoami --bootstrap mq2:9401 || true")


def replace_a_host(site: Site) -> None:
    site.stop(2, "KILL")
    site.hosts[2].run("rm -rf /var/lib/raftmq /etc/raftmq")
    site.set_up(2)
    repair = manual("operate/runbooks/lost-disk.md", "raftmq cluster repair-node").replace("3", "2")
    site.until(lambda: "done" in site.run(f"{repair} || true"))  # it is rejected while leaders are being elected


def upgrade(site: Site) -> None:
    """The next release is this one with a higher cluster version."""
    for number, host in site.hosts.items():
        assert site.stop(number, "TERM") == 0
        host.run(f"mkdir /opt/next && tar -C {ROOT} --exclude node_modules -c raftmq | tar -C /opt/next -x")
        gates = "/opt/next/raftmq/core/metadata/feature_gates.py"
        host.run(f"sed -i 's/^CLUSTER_VERSION = .*/CLUSTER_VERSION = {CLUSTER_VERSION + 1}/' {gates}")
        site.serve(number, "PYTHONPATH=/opt/next")
        site.settle()
    site.run(f"{manual('operate/upgrading.md', 'raftmq cluster upgrade')} --yes")
    site.until(
        lambda: json.loads(site.run("raftmq cluster status --json || true"))["version"]["version"] > CLUSTER_VERSION
    )


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    if reason := why_missing():
        pytest.skip(reason)
    with hosts(list(ADDRESSES.values()), tmp_path) as machines:
        made = Site(machines, ADDRESSES, tmp_path)
        yield made
    for process in made.processes.values():
        process.wait(60)  # they have ended with their hosts


def test_no_message_is_lost_in_documented_scale_out_cert_rotation_host_replacement_and_upgrade(site: Site) -> None:
    for step in (start_with_one_node, grow_to_three_nodes, renew_certificates, rotate_the_ca, replace_a_host, upgrade):
        step(site)
        site.settle()
    site.signal(1, "application", "USR1")
    site.until(lambda: all({*site.reported(one, "sent")} <= {*site.reported(one, "received")} for one in PROTOCOLS))

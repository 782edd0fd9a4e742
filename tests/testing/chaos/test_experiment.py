"""Tests that experiment files are validated strictly, that errors name their path, and that schedules are
reproducible."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path

import pytest

from raftmq.config import parse as config_of
from raftmq.testing.chaos import experiment, topology
from raftmq.testing.chaos.experiment import Experiment, ExperimentError, parse, schedule_faults
from raftmq.testing.chaos.fault_schema import Cut
from raftmq.testing.chaos.faults import network

SHIPPED = sorted((Path(__file__).parents[3] / "chaos").glob("*.yml"))

MINIMAL = "name: x\nshows: y\n"


@pytest.mark.parametrize("path", SHIPPED, ids=lambda path: path.stem)
def test_every_shipped_experiment_loads_and_schedules_faults(path: Path) -> None:
    found = experiment.load(path)
    assert found.name == path.stem
    assert found.faults
    assert schedule_faults(found.faults, found.duration, seed=1)


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("faults: [{fault: kil, at: 1}]", "faults[0].fault: there is no fault 'kil'; did you mean 'kill'?"),
        ("faults: [{fault: kill, at: 1, targt: leader}]", "faults[0].targt: unknown key; did you mean 'target'?"),
        ("faults: [{fault: kill}]", "faults[0]: set either 'at' or 'repeat'"),
        ("faults: [{fault: kill, at: 99, lasts: 1}]", "faults[0]: begins at 99.0 s, after the end of the load at 30 s"),
        ("faults: [{fault: kill, at: 1, target: 4}]", "faults[0].target: there is no node 4"),
        ("storage: {}\nfaults: [{fault: upgrade, at: 1}]", "storage: with upgrades, needs 'one_at_a_time'"),
        ("faults: [{fault: upgrade, at: 1, nodes: [1, 4]}]", "faults[0].nodes: there is no node 4"),
        (
            "faults: [{fault: upgrade, at: 1, raise_version: true}, {fault: upgrade, at: 9, to: previous}]",
            "faults[1]: a downgrade must come before",
        ),
        (
            "faults: [{fault: die, at: 1, where: before-write}]",
            "faults[0]: where: 'before-write' needs the key 'write'",
        ),
        (
            "faults: [{fault: die, at: 1, where: in-write, write: hard-state}]",
            "faults[0]: where: 'in-write' applies to any write",
        ),
        (
            "cluster: {nodes: 2}\nfaults: [{fault: die, at: 1, write: log-truncation}]",
            "faults[0]: 'die' needs at least 3 nodes",
        ),
        ("checks: [no-lost-writes]", "checks[0]: there is no check 'no-lost-writes'; did you mean 'no-lost-write'?"),
        (
            "workloads: [{workload: work-queue}]\nfaults: [{fault: workers, at: 1}]",
            "faults[0]: this fault targets worker processes, so a workload must have 'processes: true'",
        ),
        ("workloads: []", "workloads: an experiment needs at least one workload"),
        ("cluster: {nodes: 0}", "cluster.nodes: 0 should be greater than or equal to 1"),
        ("duration: soon", "duration: 'soon' is not a duration"),
        ("faults: [{fault: kill, at: 1, target: ledr}]", "faults[0].target: 'ledr' is not a valid value; did you mean"),
        ("faults: [{fault: kill, at: 1, target: 0}]", "faults[0].target: 0 should be greater than or equal to 1"),
        ("faults: [{fault: kill, at: 1, target: coordinator}]", "faults[0].target: no workload has a consumer group"),
        ("faults: [{at: 1}]", "faults[0]: the key 'fault' is required"),
        ("faults: [kill]", "faults[0]: must be a mapping"),
        ("faults: {fault: kill}", "faults: must be a list"),
        (
            "application: {check: x, processes: [{name: a, comand: b}]}",
            "application.processes[0].comand: unknown key",
        ),
        ("name: again", "line 3, column 1: the key 'name' appears twice"),
        ("nam: x", "nam: unknown key; did you mean 'name'?"),
        (
            "faults: [{fault: kill, repeat: {begin: 5, end: 4, lasts: [1, 2], pause: [1, 2]}}]",
            "faults[0].repeat: begin, 5.0, must be before end, 4.0",
        ),
    ],
)
def test_experiment_error_names_the_path_of_the_invalid_key(text: str, problem: str) -> None:
    with pytest.raises(ExperimentError) as refused:
        parse(MINIMAL + text, source="x.yml")
    assert any(line.startswith(problem) for line in refused.value.problems), refused.value.problems
    assert "x.yml cannot be used:" in str(refused.value)


def test_each_experiment_error_is_reported_once_with_its_line() -> None:
    text = MINIMAL + "faults:\n  - {fault: kill, at: 1}\n  - fault: pause\n    at: 5 sec\n    target: foller\n"
    with pytest.raises(ExperimentError) as refused:
        parse(text, source="x.yml")
    assert str(refused.value).splitlines()[1:] == [
        "  x.yml:6: faults[1].at: '5 sec' is not a duration, such as 500ms, 5s, 15m or 2h",
        "  x.yml:7: faults[1].target: 'foller' is not a valid value; did you mean 'follower'?",
    ]


def test_experiment_durations_accept_units() -> None:
    plain = "duration: 120\nworkloads: [{workload: work-queue, lease_ms: 1500}]\nfaults: [{fault: kill, at: 0.5}]"
    with_units = plain.replace("120", "2m").replace("1500", "1.5s").replace("0.5", "500ms")
    assert parse(MINIMAL + with_units, source="x") == parse(MINIMAL + plain, source="x")


def test_every_experiment_key_has_a_description() -> None:
    schema = Experiment.model_json_schema()
    models = {"Experiment": schema, **schema["$defs"]}
    del models["Limits"]  # the reference of cluster.yml documents it
    keys = [(name, key, about) for name, model in models.items() for key, about in model["properties"].items()]
    assert [(name, key) for name, key, about in keys if not about.keys() & {"description", "const"}] == []


def test_binary_experiment_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "x.yml").write_bytes(b"\xa4\xff\x00")
    with pytest.raises(ExperimentError, match="the file is not valid text"):
        experiment.load(tmp_path / "x.yml")


@pytest.mark.parametrize("text", ["[", "just words", ""])
def test_malformed_or_empty_experiment_yaml_is_rejected(text: str) -> None:
    with pytest.raises(ExperimentError):
        parse(text, source="x.yml")


def test_unknown_experiment_error_lists_the_available_ones() -> None:
    with pytest.raises(ExperimentError, match="kill-leader"):
        experiment.find_experiment_file("no-such")


def test_experiments_are_found_from_any_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert set(experiment.available_experiments()) == {path.stem for path in SHIPPED}
    (tmp_path / "chaos").mkdir()
    for name in ("kill-leader", "mine"):
        (tmp_path / "chaos" / f"{name}.yml").write_text(MINIMAL)
    assert experiment.find_experiment_file("kill-leader") == Path("chaos/kill-leader.yml"), (
        "one of this directory comes first"
    )
    assert set(experiment.available_experiments()) == {"mine", *(path.stem for path in SHIPPED)}


REPEATED = "faults: [{fault: kill, repeat: {begin: 2, end: 28, lasts: [1, 2], pause: [0.5, 1]}}]"


def test_random_fault_schedule_depends_only_on_the_seed() -> None:
    plan = parse(MINIMAL + REPEATED, source="x.yml")
    assert schedule_faults(plan.faults, 30, seed=7) == schedule_faults(plan.faults, 30, seed=7)
    assert schedule_faults(plan.faults, 30, seed=7) != schedule_faults(plan.faults, 30, seed=8)


def test_random_fault_schedule_stays_within_its_ranges() -> None:
    plan = parse(MINIMAL + REPEATED, source="x.yml")
    times = schedule_faults(plan.faults, 30, seed=3)
    assert times[0].begin == 2
    assert len(times) >= 9
    for one, following in pairwise(times):
        assert 1 <= one.end - one.begin <= 2
        assert 0.5 <= following.begin - one.end <= 1


def test_chaos_fault_schedule_cuts_a_fault_short_at_the_end_of_the_workload() -> None:
    plan = parse(MINIMAL + "faults: [{fault: kill, at: 28, lasts: 10}]", source="x.yml")
    assert [(one.begin, one.end) for one in schedule_faults(plan.faults, plan.duration, seed=1)] == [(28, 30)]


def test_shipped_experiments_round_trip_through_json() -> None:
    for path in SHIPPED:
        plan = experiment.load(path)
        assert Experiment.model_validate_json(plan.model_dump_json()) == plan


@pytest.mark.parametrize(
    ("fault", "fewest"),
    [
        ("fault: cut, shape: ring", 4),
        ("fault: cut, shape: halves", 3),
        ("fault: cut, shape: isolate", 2),
        ("fault: move-replicas", 4),
        ("fault: drain-node", 4),
        ("fault: disturb, toxic: slicer", 2),
        ("fault: kill, target: follower", 2),
    ],
)
def test_a_cluster_too_small_for_a_fault_is_refused(fault: str, fewest: int) -> None:
    text = MINIMAL + "cluster: {{nodes: {}}}\nfaults: [{{{}, at: 1}}]"
    assert parse(text.format(fewest, fault), source="x").cluster.nodes == fewest
    with pytest.raises(ExperimentError, match=rf"faults\[0\]: '.*' needs at least {fewest} nodes"):
        parse(text.format(fewest - 1, fault), source="x")


def test_each_network_partition_shape_blocks_a_link_at_its_minimum_cluster_size() -> None:
    for shape in ("isolate", "deaf", "mute", "one-link", "halves", "bridge", "ring", "clients"):
        plan = Cut.model_validate({"fault": "cut", "shape": shape, "at": 1})
        fewest = plan.fewest_nodes(3)
        assert network.blocked_proxy_directions(plan, 1, range(2, fewest + 1))


CONFIG = """
cluster: mine
nodes: [{nodes}]
defaults: {{partitions: 6, replication_factor: 5, min_in_sync_replicas: 4}}
timeouts: {{election_timeout_ms: 3000, replica_lag_max_ms: 4000}}
limits: {{max_batch_bytes: 2048, snapshot_bytes_per_s: 50000}}
"""


def test_experiment_cluster_copies_the_settings_of_a_config_file() -> None:
    node = "{{id: {0}, client_port: 10{0}, peer_port: 20{0}, http_port: 30{0}, data: n{0}}}"
    config = config_of(CONFIG.format(nodes=", ".join(node.format(i) for i in range(1, 6))), source="cluster.yml")
    plan = parse(MINIMAL, source="x")
    like = experiment.with_changes(plan, {"cluster": plan.cluster.from_cluster_file(config).model_dump()}).cluster
    assert (like.nodes, like.partitions, like.replicas, like.min_in_sync) == (5, 6, 5, 4)
    built = topology.build(like, Path("x"), proxied=False).config
    assert (built.defaults, built.limits, built.timeouts) == (config.defaults, config.limits, config.timeouts)


def test_experiment_settings_override_those_of_the_config_file() -> None:
    config = config_of(Path("cluster.yml").read_text(), source="cluster.yml")
    plan = parse(MINIMAL + "cluster: {replicas: 1, snapshot_bytes_per_s: 20000}", source="x")
    like = plan.cluster.from_cluster_file(config)
    assert (like.partitions, like.replicas, like.min_in_sync) == (config.defaults.partitions, 1, None)
    assert topology.build(like, Path("x"), proxied=False).config.limits.snapshot_bytes_per_s == 20_000

"""The import paths of earlier releases still work."""

import pickle
import subprocess
import sys
from importlib import import_module

import pytest

from raftmq._aliases import ALIASES

pytestmark = pytest.mark.extended


def test_old_import_path_resolves_to_the_same_module():
    assert [old for old, new in ALIASES.items() if import_module(old) is not import_module(new)] == []


def test_old_import_paths_do_not_load_a_module_twice():
    program = """
import raftmq.survey.types
from raftmq.access import scram
from raftmq.records.batch import partition_for_key
from raftmq.sim import Cluster
from raftmq.testing.history import cluster_launcher
from raftmq.testkit import charts
from raftmq.tls import Tls
assert (cluster_launcher.__name__, charts.__name__) == ("raftmq.testing.cluster_launcher", "raftmq.testing.charts")
assert Tls is raftmq.Tls
print(raftmq.survey.types.__name__, scram.__name__, partition_for_key.__module__)
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True).split() == [
        "raftmq.health.types",
        "raftmq.common.auth.scram",
        "raftmq.core.records.batch",
    ]


def test_class_pickled_by_an_earlier_release_can_be_loaded():
    found = pickle.loads(b"craftmq.survey.types\nClusterDescription\n.")
    assert found.__module__ == "raftmq.health.types"


def test_unknown_module_under_an_old_import_path_is_not_found():
    with pytest.raises(ModuleNotFoundError):
        import_module("raftmq.records.nothing")

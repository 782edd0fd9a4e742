"""The verdict of the experiment with a hanging object store."""

from dataclasses import replace

import pytest

from raftmq.testing.chaos.hanging_store import HangingStoreHistory

SOUND = HangingStoreHistory(acknowledged=[0, 1], deliveries=[(0, 1), (1, 1)], read=[0, 1])


@pytest.mark.parametrize(
    "change",
    [
        {"failed_produces": 1},
        {"elections": 1},
        {"dead_letters": 1},
        {"deliveries": [(0, 1), (1, 2)]},
        {"deliveries": [(0, 1)]},
        {"read": [1]},
        {"read": [0, 1, 1]},
    ],
)
def test_object_store_hang_experiment_fails_on_produce_errors_elections_or_wrong_deliveries(
    change: dict[str, object],
) -> None:
    assert (len(SOUND.violations()), len(replace(SOUND, **change).violations())) == (0, 1)

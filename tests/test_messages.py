"""The snapshot of messages has the texts of the source, and follows them when they change."""

from __future__ import annotations

import pytest

from tests.support import messages
from tests.support.messages.update import missing, updated

pytestmark = pytest.mark.extended

PLACE = "raftmq/example.py::read"
TEXT = "offset {offset} is beyond {end}"


def test_every_error_text_in_the_expected_messages_snapshot_exists_in_the_source():
    assert missing(messages.PLACES) == [], "run `make messages`"


@pytest.mark.parametrize(
    ("source", "place", "text"),
    [
        (
            'def read(): raise E(f"there is no offset {offset} before {end}", "x")',
            PLACE,
            "there is no offset {offset} before {end}",
        ),
        ('def read(): raise E(f"offset {at} is beyond {self.last}")', PLACE, TEXT),
        ('def check(): raise E(f"offset {offset} is beyond {end}")', "raftmq/example.py::check", TEXT),
        ('def check(): raise E(f"offset {at} is beyond {last}")', "raftmq/example.py::check", TEXT),
        (f'def read(): raise E(f"{TEXT}", f"offset {{offset}} is before {{start}}")', PLACE, TEXT),
    ],
    ids=["reworded", "variables renamed", "moved", "moved and renamed", "another message added"],
)
def test_regenerating_the_expected_error_messages_file_keeps_the_id_of_a_reworded_or_moved_message(
    tmp_path, source, place, text
):
    (tmp_path / "raftmq").mkdir()
    (tmp_path / "raftmq/example.py").write_text(source)
    assert updated({PLACE: {"beyond": TEXT}}, tmp_path) == {place: {"beyond": text}}
    assert missing({PLACE: {"beyond": TEXT}}, tmp_path) == ([] if text == TEXT else ["beyond"])


def test_error_message_matcher_for_tests_accepts_a_text_only_if_its_placeholder_values_match(monkeypatch):
    monkeypatch.setitem(messages._TEXTS, "beyond", TEXT)
    found = [messages.says("offset 13 is beyond 9", "beyond", offset=offset) for offset in (13, 3, 9)]
    assert found == [True, False, False]

"""The labels of exchanges and bindings are replaced atomically, by compare-and-set."""

from __future__ import annotations

from collections.abc import Iterable
from functools import reduce

import pytest

from raftmq.core.metadata.events import Event
from raftmq.core.metadata.exchanges import (
    LABEL_BYTES_MAX,
    SNS,
    Binding,
    BindingAdded,
    ExchangeDeclared,
    ExchangeKind,
    relabel_exchange,
    replace_binding,
)
from raftmq.core.metadata.image import MetadataImage
from raftmq.errors import InvalidArgument, PreconditionFailed, UnknownBinding

OLD, NEW, THIRD = (Binding(exchange="e", label=label) for label in ("old", "new", "third"))


def after(image: MetadataImage, events: Iterable[Event]) -> MetadataImage:
    return reduce(MetadataImage.replay, events, image)


IMAGE = after(MetadataImage(), [ExchangeDeclared("e", ExchangeKind.FANOUT, label="old"), BindingAdded("e", OLD)])


def test_exchange_metadata_compare_and_set_is_idempotent_and_rejects_a_stale_old_value() -> None:
    image = after(IMAGE, relabel_exchange(IMAGE, "e", "old", "new"))
    assert (image.exchanges["e"].label, list(image.exchanges["e"].bindings)) == ("new", [OLD])
    assert relabel_exchange(image, "e", "old", "new") == []
    with pytest.raises(PreconditionFailed):
        relabel_exchange(image, "e", "old", "third")


def test_binding_replacement_is_idempotent_and_fails_if_the_old_binding_was_replaced_differently() -> None:
    image = after(IMAGE, replace_binding(IMAGE, "e", OLD, NEW))
    assert (list(image.exchanges["e"].bindings), image.binding_count) == ([NEW], 1)
    assert replace_binding(image, "e", OLD, NEW) == replace_binding(image, "e", NEW, NEW) == []
    with pytest.raises(UnknownBinding):
        replace_binding(image, "e", OLD, THIRD)


def test_sns_metadata_on_an_exchange_is_exempt_from_the_size_limit() -> None:
    long = "x" * (LABEL_BYTES_MAX + 1)
    with pytest.raises(InvalidArgument):
        relabel_exchange(IMAGE, "e", "old", long)
    assert relabel_exchange(IMAGE, "e", "old", SNS + long)

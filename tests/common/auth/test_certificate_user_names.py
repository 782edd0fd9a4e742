"""The user name in a certificate: its common name or, on request, a subject alternative name."""

from __future__ import annotations

import pytest

from raftmq.common.auth.principals import UNNAMED, AlternativeNameKind, Caller, caller_from_certificate
from raftmq.common.tls import node_dns_name

NAMES = (("DNS", "admin"), ("DNS", "second"), ("URI", "spiffe://shop/billing"), ("email", "ann@shop.example"))


@pytest.mark.parametrize(
    ("kind", "user"), [("dns", "dns:admin"), ("uri", "uri:spiffe://shop/billing"), ("email", "email:ann@shop.example")]
)
def test_user_name_from_a_certificate_san_is_prefixed_with_dns_uri_or_email(
    kind: AlternativeNameKind, user: str
) -> None:
    assert caller_from_certificate({"subjectAltName": NAMES}, kind) == Caller.user(user)


def test_certificate_subject_alternative_names_are_not_used_as_user_names_by_default() -> None:
    assert caller_from_certificate({"subjectAltName": NAMES}) is UNNAMED


@pytest.mark.parametrize(
    ("common_name", "caller"), [("billing", Caller.user("billing")), ("*", UNNAMED), ("", UNNAMED)]
)
def test_certificate_common_name_takes_precedence_over_sans_even_if_invalid(common_name: str, caller: Caller) -> None:
    assert (
        caller_from_certificate({"subject": ((("commonName", common_name),),), "subjectAltName": NAMES}, "dns")
        == caller
    )


@pytest.mark.parametrize("kind", ["dns", "uri"])
def test_broker_node_certificate_is_not_mapped_to_a_user_by_its_subject_alternative_names(
    kind: AlternativeNameKind,
) -> None:
    assert (
        caller_from_certificate({"subjectAltName": (*NAMES, ("DNS", node_dns_name(1, "shop").upper()))}, kind)
        is UNNAMED
    )

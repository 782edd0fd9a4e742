"""Clients of earlier releases can list the ACLs of a cluster that has rules for bindings."""

from __future__ import annotations

from unittest.mock import Mock, create_autospec

from raftmq.common.auth.acl_rules import Operation, Resource, Rule
from raftmq.core.metadata.acls import RulesSet
from raftmq.core.metadata.image import MetadataImage
from raftmq.node.broker.auth_service import AccessService
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.v1.rules_pb2 import ListRulesRequest


async def test_acl_listing_omits_rules_on_exchange_bindings_unless_include_bindings_is_set() -> None:
    kinds = [Resource.TOPIC, Resource.BINDING]
    rules = tuple(Rule("ann", kind, "orders", Operation.READ) for kind in kinds)
    view = create_autospec(MetadataView, instance=True)
    view.image = MetadataImage().replay(RulesSet(rules))
    view.controller = Mock(image=view.image)
    view.controller_header.return_value = None
    service = AccessService(view, Mock(), None, bytes, 1)
    for request, expected in ((ListRulesRequest(), kinds[:1]), (ListRulesRequest(include_bindings=True), kinds)):
        assert [rule.resource for rule in (await service.list_rules(request, Mock())).rules] == expected

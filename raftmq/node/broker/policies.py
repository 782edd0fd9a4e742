"""The methods that set, delete and list policies, which apply settings to the queues and exchanges whose names match a
pattern.
"""

from __future__ import annotations

from dataclasses import asdict, replace

from raftmq.common import rpc_methods
from raftmq.common.ids import CONTROLLER_GROUP
from raftmq.common.protobuf_conversion import from_message
from raftmq.common.virtual_hosts import VirtualHost
from raftmq.core.metadata import policies
from raftmq.core.metadata.policies import PolicyDeleted, PolicySet
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.method_table import (
    DECISION_LIMIT_MS,
    LeaderTarget,
    MethodHandler,
    controller_handler,
    unary,
)
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.controller.policy_rollout import PolicyRollout
from raftmq.node.controller.proposal_batching import Decide
from raftmq.v1 import admin_pb2


class PolicyMethods:
    def __init__(self, view: MetadataView, rollout: PolicyRollout) -> None:
        self._view = view
        self._rollout = rollout

    def entries(self) -> list[MethodHandler]:
        return [
            unary(rpc_methods.SET_POLICY, self.set_policy, target=_route_set_policy),
            controller_handler(rpc_methods.DELETE_POLICY, self.delete_policy, name="policy"),
            unary(rpc_methods.LIST_POLICIES, self.list_policies),
        ]

    async def set_policy(
        self, request: admin_pb2.SetPolicyRequest, context: CallContext
    ) -> admin_pb2.SetPolicyResponse:
        policy = policy_from_request(request)
        await self._commit_and_await_rollout(
            lambda image: policies.set_policy(image, policy, only_new=request.only_new), context
        )
        return admin_pb2.SetPolicyResponse(header=self._view.controller_header())

    async def delete_policy(
        self, request: admin_pb2.DeletePolicyRequest, context: CallContext
    ) -> admin_pb2.DeletePolicyResponse:
        policy = PolicyDeleted(VirtualHost(request.vhost).name, request.name, request.is_operator)
        await self._commit_and_await_rollout(lambda image: policies.delete_policy(image, policy), context)
        return admin_pb2.DeletePolicyResponse(header=self._view.controller_header())

    async def _commit_and_await_rollout(self, decide: Decide, context: CallContext) -> None:
        """Commit a policy change, and wait until it is applied to the matching queues and exchanges. If that takes more
        than half of the call's remaining time, it continues in the background.
        """
        await self._view.decide(decide, context)
        await self._rollout.wait(context.remaining_ms // 2)

    async def list_policies(
        self, request: admin_pb2.ListPoliciesRequest, context: CallContext
    ) -> admin_pb2.ListPoliciesResponse:
        await self._view.catch_up(context)
        ranked = self._view.image.ranked_policies
        selected = (
            policy
            for _, vhost_policies in sorted(ranked.items())
            for policy in vhost_policies
            if request.vhost in ("", policy.vhost)
        )
        return admin_pb2.ListPoliciesResponse(
            header=self._view.controller_header(), policies=[admin_pb2.Policy(**asdict(policy)) for policy in selected]
        )


def policy_from_request(request: admin_pb2.SetPolicyRequest) -> PolicySet:
    policy = from_message(PolicySet, request.policy)
    return replace(policy, vhost=VirtualHost(policy.vhost).name, apply_to=policy.apply_to or "all")


def _route_set_policy(request: admin_pb2.SetPolicyRequest) -> LeaderTarget:
    policies.validate_policy(policy_from_request(request))
    return LeaderTarget(CONTROLLER_GROUP, DECISION_LIMIT_MS)

"""Declarations of the Kafka messages for consumer groups and committed offsets."""

from __future__ import annotations

from raftmq.protocols.kafka.wire.api_keys import Api, ApiKey

GROUP_APIS = [
    Api(ApiKey.OFFSET_COMMIT, 2, 9, flexible_from=8, fields="""
        group_id: string
        generation_id: int32=-1
        member_id: string
        group_instance_id: string?@7
        retention_time_ms: int64@2-4=-1
        topics: []
            name: string
            partitions: []
                partition_index: int32
                committed_offset: int64
                committed_leader_epoch: int32@6=-1
                committed_metadata: string?
      response:
        throttle_time_ms: int32@3
        topics: []
            name: string
            partitions: []
                partition_index: int32
                error_code: int16
    """),
    Api(ApiKey.OFFSET_FETCH, 1, 9, flexible_from=6, fields="""
        group_id: string@0-7
        topics: []?@0-7
            name: string
            partition_indexes: [int32]
        groups: []@8
            group_id: string
            member_id: string?@9
            member_epoch: int32@9=-1
            topics: []?
                name: string
                partition_indexes: [int32]
        require_stable: bool@7
      response:
        throttle_time_ms: int32@3
        topics: []@0-7
            name: string
            partitions: []
                partition_index: int32
                committed_offset: int64=-1
                committed_leader_epoch: int32@5=-1
                metadata: string?
                error_code: int16
        error_code: int16@2-7
        groups: []@8
            group_id: string
            topics: []
                name: string
                partitions: []
                    partition_index: int32
                    committed_offset: int64=-1
                    committed_leader_epoch: int32=-1
                    metadata: string?
                    error_code: int16
            error_code: int16
    """),
    Api(ApiKey.FIND_COORDINATOR, 0, 4, flexible_from=3, fields="""
        key: string@0-3
        key_type: int8@1
        coordinator_keys: [string]@4
      response:
        throttle_time_ms: int32@1
        error_code: int16@0-3
        error_message: string?@1-3
        node_id: int32@0-3
        host: string@0-3
        port: int32@0-3
        coordinators: []@4
            key: string
            node_id: int32
            host: string
            port: int32
            error_code: int16
            error_message: string?
    """),
    Api(ApiKey.JOIN_GROUP, 0, 6, flexible_from=6, fields="""
        group_id: string
        session_timeout_ms: int32
        rebalance_timeout_ms: int32@1=-1
        member_id: string
        group_instance_id: string?@5
        protocol_type: string
        protocols: []
            name: string
            metadata: bytes
      response:
        throttle_time_ms: int32@2
        error_code: int16
        generation_id: int32=-1
        protocol_name: string
        leader: string
        member_id: string
        members: []
            member_id: string
            group_instance_id: string?@5
            metadata: bytes
    """),
    Api(ApiKey.HEARTBEAT, 0, 4, flexible_from=4, fields="""
        group_id: string
        generation_id: int32
        member_id: string
        group_instance_id: string?@3
      response:
        throttle_time_ms: int32@1
        error_code: int16
    """),
    Api(ApiKey.LEAVE_GROUP, 0, 4, flexible_from=4, fields="""
        group_id: string
        member_id: string@0-2
        members: []@3
            member_id: string
            group_instance_id: string?
      response:
        throttle_time_ms: int32@1
        error_code: int16
        members: []@3
            member_id: string
            group_instance_id: string?
            error_code: int16
    """),
    Api(ApiKey.SYNC_GROUP, 0, 4, flexible_from=4, fields="""
        group_id: string
        generation_id: int32
        member_id: string
        group_instance_id: string?@3
        assignments: []
            member_id: string
            assignment: bytes
      response:
        throttle_time_ms: int32@1
        error_code: int16
        assignment: bytes
    """),
    Api(ApiKey.DESCRIBE_GROUPS, 0, 5, flexible_from=5, fields="""
        groups: [string]
        include_authorized_operations: bool@3
      response:
        throttle_time_ms: int32@1
        groups: []
            error_code: int16
            group_id: string
            group_state: string
            protocol_type: string
            protocol_data: string
            members: []
                member_id: string
                group_instance_id: string?@4
                client_id: string
                client_host: string
                member_metadata: bytes
                member_assignment: bytes
            authorized_operations: int32@3=-2147483648
    """),
    Api(ApiKey.LIST_GROUPS, 0, 5, flexible_from=3, fields="""
        states_filter: [string]@4
        types_filter: [string]@5
      response:
        throttle_time_ms: int32@1
        error_code: int16
        groups: []
            group_id: string
            protocol_type: string
            group_state: string@4
            group_type: string@5
    """),
    Api(ApiKey.DELETE_GROUPS, 0, 2, flexible_from=2, fields="""
        groups_names: [string]
      response:
        throttle_time_ms: int32
        results: []
            group_id: string
            error_code: int16
    """),
    Api(ApiKey.CONSUMER_GROUP_HEARTBEAT, 0, 1, flexible_from=0, fields="""
        group_id: string
        member_id: string
        member_epoch: int32
        instance_id: string?
        rack_id: string?
        rebalance_timeout_ms: int32=-1
        subscribed_topic_names: [string]?
        subscribed_topic_regex: string?@1
        server_assignor: string?
        topic_partitions: []?
            topic_id: uuid
            partitions: [int32]
      response:
        throttle_time_ms: int32
        error_code: int16
        error_message: string?
        member_id: string?
        member_epoch: int32
        heartbeat_interval_ms: int32
        assignment: {}?
            topic_partitions: []
                topic_id: uuid
                partitions: [int32]
    """),
    Api(ApiKey.CONSUMER_GROUP_DESCRIBE, 0, 1, flexible_from=0, fields="""
        group_ids: [string]
        include_authorized_operations: bool
      response:
        throttle_time_ms: int32
        groups: []
            error_code: int16
            error_message: string?
            group_id: string
            group_state: string
            group_epoch: int32
            assignment_epoch: int32
            assignor_name: string
            members: []
                member_id: string
                instance_id: string?
                rack_id: string?
                member_epoch: int32
                client_id: string
                client_host: string
                subscribed_topic_names: [string]
                subscribed_topic_regex: string?
                assignment: {}
                    topic_partitions: []
                        topic_id: uuid
                        topic_name: string
                        partitions: [int32]
                target_assignment: {}
                    topic_partitions: []
                        topic_id: uuid
                        topic_name: string
                        partitions: [int32]
                member_type: int8@1=-1
            authorized_operations: int32=-2147483648
    """),
]  # fmt: skip

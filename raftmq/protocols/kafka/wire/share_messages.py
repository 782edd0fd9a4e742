"""Declarations of the Kafka messages for share groups (KIP-932)."""

from __future__ import annotations

from raftmq.protocols.kafka.wire.api_keys import Api, ApiKey

SHARE_APIS = [
    Api(ApiKey.SHARE_GROUP_HEARTBEAT, 1, 1, flexible_from=0, fields="""
        group_id: string
        member_id: string
        member_epoch: int32
        rack_id: string?
        subscribed_topic_names: [string]?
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
    Api(ApiKey.SHARE_GROUP_DESCRIBE, 1, 1, flexible_from=0, fields="""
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
                rack_id: string?
                member_epoch: int32
                client_id: string
                client_host: string
                subscribed_topic_names: [string]
                assignment: {}
                    topic_partitions: []
                        topic_id: uuid
                        topic_name: string
                        partitions: [int32]
            authorized_operations: int32=-2147483648
    """),
    Api(ApiKey.SHARE_FETCH, 1, 2, flexible_from=0, fields="""
        group_id: string?
        member_id: string?
        share_session_epoch: int32
        max_wait_ms: int32
        min_bytes: int32
        max_bytes: int32=2147483647
        max_records: int32
        batch_size: int32
        share_acquire_mode: int8@2
        is_renew_ack: bool@2
        topics: []
            topic_id: uuid
            partitions: []
                partition_index: int32
                acknowledgement_batches: []
                    first_offset: int64
                    last_offset: int64
                    acknowledge_types: [int8]
        forgotten_topics_data: []
            topic_id: uuid
            partitions: [int32]
      response:
        throttle_time_ms: int32
        error_code: int16
        error_message: string?
        acquisition_lock_timeout_ms: int32
        responses: []
            topic_id: uuid
            partitions: []
                partition_index: int32
                error_code: int16
                error_message: string?
                acknowledge_error_code: int16
                acknowledge_error_message: string?
                current_leader: {}
                    leader_id: int32=-1
                    leader_epoch: int32=-1
                records: bytes
                acquired_records: []
                    first_offset: int64
                    last_offset: int64
                    delivery_count: int16
        node_endpoints: []
            node_id: int32
            host: string
            port: int32
            rack: string?
    """),
    Api(ApiKey.SHARE_ACKNOWLEDGE, 1, 2, flexible_from=0, fields="""
        group_id: string?
        member_id: string?
        share_session_epoch: int32
        is_renew_ack: bool@2
        topics: []
            topic_id: uuid
            partitions: []
                partition_index: int32
                acknowledgement_batches: []
                    first_offset: int64
                    last_offset: int64
                    acknowledge_types: [int8]
      response:
        throttle_time_ms: int32
        error_code: int16
        error_message: string?
        acquisition_lock_timeout_ms: int32@2
        responses: []
            topic_id: uuid
            partitions: []
                partition_index: int32
                error_code: int16
                error_message: string?
                current_leader: {}
                    leader_id: int32=-1
                    leader_epoch: int32=-1
        node_endpoints: []
            node_id: int32
            host: string
            port: int32
            rack: string?
    """),
    Api(ApiKey.DESCRIBE_SHARE_GROUP_OFFSETS, 0, 1, flexible_from=0, fields="""
        groups: []
            group_id: string
            topics: []?
                topic_name: string
                partitions: [int32]
      response:
        throttle_time_ms: int32
        groups: []
            group_id: string
            topics: []
                topic_name: string
                topic_id: uuid
                partitions: []
                    partition_index: int32
                    start_offset: int64=-1
                    leader_epoch: int32
                    lag: int64@1=-1
                    error_code: int16
                    error_message: string?
            error_code: int16
            error_message: string?
    """),
    Api(ApiKey.ALTER_SHARE_GROUP_OFFSETS, 0, 0, flexible_from=0, fields="""
        group_id: string
        topics: []
            topic_name: string
            partitions: []
                partition_index: int32
                start_offset: int64
      response:
        throttle_time_ms: int32
        error_code: int16
        error_message: string?
        responses: []
            topic_name: string
            topic_id: uuid
            partitions: []
                partition_index: int32
                error_code: int16
                error_message: string?
    """),
    Api(ApiKey.DELETE_SHARE_GROUP_OFFSETS, 0, 0, flexible_from=0, fields="""
        group_id: string
        topics: []
            topic_name: string
      response:
        throttle_time_ms: int32
        error_code: int16
        error_message: string?
        responses: []
            topic_name: string
            topic_id: uuid
            error_code: int16
            error_message: string?
    """),
]  # fmt: skip

"""Declarations of the Kafka messages for producer ids and transactions."""

from __future__ import annotations

from raftmq.protocols.kafka.wire.api_keys import Api, ApiKey

TRANSACTION_APIS = [
    Api(ApiKey.INIT_PRODUCER_ID, 0, 4, flexible_from=2, fields="""
        transactional_id: string?
        transaction_timeout_ms: int32
        producer_id: int64@3=-1
        producer_epoch: int16@3=-1
      response:
        throttle_time_ms: int32
        error_code: int16
        producer_id: int64=-1
        producer_epoch: int16=-1
    """),
    Api(ApiKey.ADD_PARTITIONS_TO_TXN, 0, 3, flexible_from=3, fields="""
        transactional_id: string
        producer_id: int64
        producer_epoch: int16
        topics: []
            name: string
            partitions: [int32]
      response:
        throttle_time_ms: int32
        topics: []
            name: string
            partitions: []
                partition_index: int32
                error_code: int16
    """),
    Api(ApiKey.ADD_OFFSETS_TO_TXN, 0, 3, flexible_from=3, fields="""
        transactional_id: string
        producer_id: int64
        producer_epoch: int16
        group_id: string
      response:
        throttle_time_ms: int32
        error_code: int16
    """),
    Api(ApiKey.TXN_OFFSET_COMMIT, 0, 5, flexible_from=3, fields="""
        transactional_id: string
        group_id: string
        producer_id: int64
        producer_epoch: int16
        generation_id: int32@3=-1
        member_id: string@3
        group_instance_id: string?@3
        topics: []
            name: string
            partitions: []
                partition_index: int32
                committed_offset: int64
                committed_leader_epoch: int32@2=-1
                committed_metadata: string?
      response:
        throttle_time_ms: int32
        topics: []
            name: string
            partitions: []
                partition_index: int32
                error_code: int16
    """),
    Api(ApiKey.END_TXN, 0, 5, flexible_from=3, fields="""
        transactional_id: string
        producer_id: int64
        producer_epoch: int16
        committed: bool
      response:
        throttle_time_ms: int32
        error_code: int16
        producer_id: int64@5=-1
        producer_epoch: int16@5=-1
    """),
    Api(ApiKey.WRITE_TXN_MARKERS, 1, 1, flexible_from=1, fields="""
        markers: []
            producer_id: int64
            producer_epoch: int16
            transaction_result: bool
            topics: []
                name: string
                partition_indexes: [int32]
            coordinator_epoch: int32
      response:
        markers: []
            producer_id: int64
            topics: []
                name: string
                partitions: []
                    partition_index: int32
                    error_code: int16
    """),
    Api(ApiKey.DESCRIBE_PRODUCERS, 0, 0, flexible_from=0, fields="""
        topics: []
            name: string
            partition_indexes: [int32]
      response:
        throttle_time_ms: int32
        topics: []
            name: string
            partitions: []
                partition_index: int32
                error_code: int16
                error_message: string?
                active_producers: []
                    producer_id: int64
                    producer_epoch: int32
                    last_sequence: int32=-1
                    last_timestamp: int64=-1
                    coordinator_epoch: int32=-1
                    current_txn_start_offset: int64=-1
    """),
    Api(ApiKey.DESCRIBE_TRANSACTIONS, 0, 0, flexible_from=0, fields="""
        transactional_ids: [string]
      response:
        throttle_time_ms: int32
        transaction_states: []
            error_code: int16
            transactional_id: string
            transaction_state: string
            transaction_timeout_ms: int32
            transaction_start_time_ms: int64=-1
            producer_id: int64
            producer_epoch: int16
            topics: []
                topic: string
                partitions: [int32]
    """),
    Api(ApiKey.LIST_TRANSACTIONS, 0, 2, flexible_from=0, fields="""
        state_filters: [string]
        producer_id_filters: [int64]
        duration_filter: int64@1=-1
        transactional_id_pattern: string?@2
      response:
        throttle_time_ms: int32
        error_code: int16
        unknown_state_filters: [string]
        transaction_states: []
            transactional_id: string
            producer_id: int64
            transaction_state: string
    """),
]  # fmt: skip

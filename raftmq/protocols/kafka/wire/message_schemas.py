"""Declarations of the supported Kafka messages and their versions.

Field names and versions follow Kafka's own declarations. Old versions matter: clients based on librdkafka enable a
feature only if a certain old version of a message is offered, whichever version they then use. ``Produce`` is therefore
offered from version 0, as in Kafka, although batches in the format before version 3 are rejected.
"""

from __future__ import annotations

from raftmq.protocols.kafka.wire.api_keys import Api, ApiKey
from raftmq.protocols.kafka.wire.cluster_admin_messages import CLUSTER_ADMIN_APIS
from raftmq.protocols.kafka.wire.group_messages import GROUP_APIS
from raftmq.protocols.kafka.wire.share_messages import SHARE_APIS
from raftmq.protocols.kafka.wire.transaction_messages import TRANSACTION_APIS

_APIS = [
    Api(ApiKey.PRODUCE, 0, 12, flexible_from=9, fields="""
        transactional_id: string?@3
        acks: int16
        timeout_ms: int32
        topic_data: []
            name: string
            partition_data: []
                index: int32
                records: bytes?
      response:
        responses: []
            name: string
            partition_responses: []
                index: int32
                error_code: int16
                base_offset: int64=-1
                log_append_time_ms: int64@2=-1
                log_start_offset: int64@5=-1
                record_errors: []@8
                    batch_index: int32
                    batch_index_error_message: string?
                error_message: string?@8
        throttle_time_ms: int32@1
    """),
    Api(ApiKey.FETCH, 4, 12, flexible_from=12, fields="""
        replica_id: int32
        max_wait_ms: int32
        min_bytes: int32
        max_bytes: int32
        isolation_level: int8
        session_id: int32@7
        session_epoch: int32@7=-1
        topics: []
            topic: string
            partitions: []
                partition: int32
                current_leader_epoch: int32@9=-1
                fetch_offset: int64
                last_fetched_epoch: int32@12=-1
                log_start_offset: int64@5=-1
                partition_max_bytes: int32
        forgotten_topics_data: []@7
            topic: string
            partitions: [int32]
        rack_id: string@11
      response:
        throttle_time_ms: int32
        error_code: int16@7
        session_id: int32@7
        responses: []
            topic: string
            partitions: []
                partition_index: int32
                error_code: int16
                high_watermark: int64=-1
                last_stable_offset: int64=-1
                log_start_offset: int64@5=-1
                aborted_transactions: []?
                    producer_id: int64
                    first_offset: int64
                preferred_read_replica: int32@11=-1
                records: bytes?
    """),
    Api(ApiKey.LIST_OFFSETS, 1, 7, flexible_from=6, fields="""
        replica_id: int32
        isolation_level: int8@2
        topics: []
            name: string
            partitions: []
                partition_index: int32
                current_leader_epoch: int32@4=-1
                timestamp: int64
      response:
        throttle_time_ms: int32@2
        topics: []
            name: string
            partitions: []
                partition_index: int32
                error_code: int16
                timestamp: int64=-1
                offset: int64=-1
                leader_epoch: int32@4=-1
    """),
    Api(ApiKey.METADATA, 0, 12, flexible_from=9, fields="""
        topics: []?
            topic_id: uuid@10
            name: string?
        allow_auto_topic_creation: bool@4=true
        include_cluster_authorized_operations: bool@8-10
        include_topic_authorized_operations: bool@8
      response:
        throttle_time_ms: int32@3
        brokers: []
            node_id: int32
            host: string
            port: int32
            rack: string?@1
        cluster_id: string?@2
        controller_id: int32@1=-1
        topics: []
            error_code: int16
            name: string
            topic_id: uuid@10
            is_internal: bool@1
            partitions: []
                error_code: int16
                partition_index: int32
                leader_id: int32
                leader_epoch: int32@7=-1
                replica_nodes: [int32]
                isr_nodes: [int32]
                offline_replicas: [int32]@5
            topic_authorized_operations: int32@8=-2147483648
        cluster_authorized_operations: int32@8-10=-2147483648
    """),
    Api(ApiKey.SASL_HANDSHAKE, 0, 1, flexible_from=99, fields="""
        mechanism: string
      response:
        error_code: int16
        mechanisms: [string]
    """),
    Api(ApiKey.API_VERSIONS, 0, 3, flexible_from=3, fields="""
        client_software_name: string@3
        client_software_version: string@3
      response:
        error_code: int16
        api_keys: []
            api_key: int16
            min_version: int16
            max_version: int16
        throttle_time_ms: int32@1
    """),
    Api(ApiKey.CREATE_TOPICS, 2, 7, flexible_from=5, fields="""
        topics: []
            name: string
            num_partitions: int32
            replication_factor: int16
            assignments: []
                partition_index: int32
                broker_ids: [int32]
            configs: []
                name: string
                value: string?
        timeout_ms: int32
        validate_only: bool
      response:
        throttle_time_ms: int32
        topics: []
            name: string
            topic_id: uuid@7
            error_code: int16
            error_message: string?
            num_partitions: int32@5=-1
            replication_factor: int16@5=-1
            configs: []?@5
                name: string
                value: string?
                read_only: bool
                config_source: int8=-1
                is_sensitive: bool
    """),
    Api(ApiKey.DELETE_TOPICS, 1, 6, flexible_from=4, fields="""
        topics: []@6
            name: string?
            topic_id: uuid
        topic_names: [string]@0-5
        timeout_ms: int32
      response:
        throttle_time_ms: int32
        responses: []
            name: string?
            topic_id: uuid@6
            error_code: int16
            error_message: string?@5
    """),
    Api(ApiKey.CREATE_PARTITIONS, 0, 3, flexible_from=2, fields="""
        topics: []
            name: string
            count: int32
            assignments: []?
                broker_ids: [int32]
        timeout_ms: int32
        validate_only: bool
      response:
        throttle_time_ms: int32
        results: []
            name: string
            error_code: int16
            error_message: string?
    """),
    Api(ApiKey.OFFSET_FOR_LEADER_EPOCH, 2, 4, flexible_from=4, fields="""
        replica_id: int32@3=-2
        topics: []
            topic: string
            partitions: []
                partition: int32
                current_leader_epoch: int32=-1
                leader_epoch: int32
      response:
        throttle_time_ms: int32
        topics: []
            topic: string
            partitions: []
                error_code: int16
                partition: int32
                leader_epoch: int32=-1
                end_offset: int64=-1
    """),
    Api(ApiKey.DESCRIBE_CONFIGS, 1, 4, flexible_from=4, fields="""
        resources: []
            resource_type: int8
            resource_name: string
            configuration_keys: [string]?
        include_synonyms: bool
        include_documentation: bool@3
      response:
        throttle_time_ms: int32
        results: []
            error_code: int16
            error_message: string?
            resource_type: int8
            resource_name: string
            configs: []
                name: string
                value: string?
                read_only: bool
                config_source: int8=-1
                is_sensitive: bool
                synonyms: []
                    name: string
                    value: string?
                    source: int8
                config_type: int8@3
                documentation: string?@3
    """),
    Api(ApiKey.SASL_AUTHENTICATE, 0, 2, flexible_from=2, fields="""
        auth_bytes: bytes
      response:
        error_code: int16
        error_message: string?
        auth_bytes: bytes
        session_lifetime_ms: int64@1
    """),
    Api(ApiKey.INCREMENTAL_ALTER_CONFIGS, 0, 1, flexible_from=1, fields="""
        resources: []
            resource_type: int8
            resource_name: string
            configs: []
                name: string
                config_operation: int8
                value: string?
        validate_only: bool
      response:
        throttle_time_ms: int32
        responses: []
            error_code: int16
            error_message: string?
            resource_type: int8
            resource_name: string
    """),
    Api(ApiKey.DELETE_RECORDS, 0, 2, flexible_from=2, fields="""
        topics: []
            name: string
            partitions: []
                partition_index: int32
                offset: int64
        timeout_ms: int32
      response:
        throttle_time_ms: int32
        topics: []
            name: string
            partitions: []
                partition_index: int32
                low_watermark: int64
                error_code: int16
    """),
    Api(ApiKey.ALTER_CONFIGS, 0, 2, flexible_from=2, fields="""
        resources: []
            resource_type: int8
            resource_name: string
            configs: []
                name: string
                value: string?
        validate_only: bool
      response:
        throttle_time_ms: int32
        responses: []
            error_code: int16
            error_message: string?
            resource_type: int8
            resource_name: string
    """),
    Api(ApiKey.DESCRIBE_LOG_DIRS, 1, 4, flexible_from=2, fields="""
        topics: []?
            topic: string
            partitions: [int32]
      response:
        throttle_time_ms: int32
        error_code: int16@3
        results: []
            error_code: int16
            log_dir: string
            topics: []
                name: string
                partitions: []
                    partition_index: int32
                    partition_size: int64
                    offset_lag: int64
                    is_future_key: bool
            total_bytes: int64@4=-1
            usable_bytes: int64@4=-1
    """),
    Api(ApiKey.OFFSET_DELETE, 0, 0, flexible_from=99, fields="""
        group_id: string
        topics: []
            name: string
            partitions: []
                partition_index: int32
      response:
        error_code: int16
        throttle_time_ms: int32
        topics: []
            name: string
            partitions: []
                partition_index: int32
                error_code: int16
    """),
    Api(ApiKey.DESCRIBE_CLUSTER, 0, 2, flexible_from=0, fields="""
        include_cluster_authorized_operations: bool
        endpoint_type: int8@1=1
        include_fenced_brokers: bool@2
      response:
        throttle_time_ms: int32
        error_code: int16
        error_message: string?
        endpoint_type: int8@1=1
        cluster_id: string
        controller_id: int32=-1
        brokers: []
            broker_id: int32
            host: string
            port: int32
            rack: string?
            is_fenced: bool@2
        cluster_authorized_operations: int32=-2147483648
    """),
    *CLUSTER_ADMIN_APIS,
    *GROUP_APIS,
    *SHARE_APIS,
    *TRANSACTION_APIS,
]  # fmt: skip

APIS = {int(api.key): api for api in sorted(_APIS, key=lambda api: api.key)}

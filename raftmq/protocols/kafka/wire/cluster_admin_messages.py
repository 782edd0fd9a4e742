"""Declarations of the Kafka admin messages for ACLs, client quotas, SCRAM users and partition reassignments."""

from __future__ import annotations

from raftmq.protocols.kafka.wire.api_keys import Api, ApiKey

CLUSTER_ADMIN_APIS = [
    Api(ApiKey.DESCRIBE_ACLS, 1, 3, flexible_from=2, fields="""
        resource_type_filter: int8
        resource_name_filter: string?
        pattern_type_filter: int8=3
        principal_filter: string?
        host_filter: string?
        operation: int8
        permission_type: int8
      response:
        throttle_time_ms: int32
        error_code: int16
        error_message: string?
        resources: []
            resource_type: int8
            resource_name: string
            pattern_type: int8=3
            acls: []
                principal: string
                host: string
                operation: int8
                permission_type: int8
    """),
    Api(ApiKey.CREATE_ACLS, 1, 3, flexible_from=2, fields="""
        creations: []
            resource_type: int8
            resource_name: string
            resource_pattern_type: int8=3
            principal: string
            host: string
            operation: int8
            permission_type: int8
      response:
        throttle_time_ms: int32
        results: []
            error_code: int16
            error_message: string?
    """),
    Api(ApiKey.DELETE_ACLS, 1, 3, flexible_from=2, fields="""
        filters: []
            resource_type_filter: int8
            resource_name_filter: string?
            pattern_type_filter: int8=3
            principal_filter: string?
            host_filter: string?
            operation: int8
            permission_type: int8
      response:
        throttle_time_ms: int32
        filter_results: []
            error_code: int16
            error_message: string?
            matching_acls: []
                error_code: int16
                error_message: string?
                resource_type: int8
                resource_name: string
                pattern_type: int8=3
                principal: string
                host: string
                operation: int8
                permission_type: int8
    """),
    Api(ApiKey.ALTER_PARTITION_REASSIGNMENTS, 0, 1, flexible_from=0, fields="""
        timeout_ms: int32=60000
        allow_replication_factor_change: bool@1=true
        topics: []
            name: string
            partitions: []
                partition_index: int32
                replicas: [int32]?
      response:
        throttle_time_ms: int32
        allow_replication_factor_change: bool@1=true
        error_code: int16
        error_message: string?
        responses: []
            name: string
            partitions: []
                partition_index: int32
                error_code: int16
                error_message: string?
    """),
    Api(ApiKey.LIST_PARTITION_REASSIGNMENTS, 0, 0, flexible_from=0, fields="""
        timeout_ms: int32=60000
        topics: []?
            name: string
            partition_indexes: [int32]
      response:
        throttle_time_ms: int32
        error_code: int16
        error_message: string?
        topics: []
            name: string
            partitions: []
                partition_index: int32
                replicas: [int32]
                adding_replicas: [int32]
                removing_replicas: [int32]
    """),
    Api(ApiKey.DESCRIBE_CLIENT_QUOTAS, 0, 1, flexible_from=1, fields="""
        components: []
            entity_type: string
            match_type: int8
            match: string?
        strict: bool
      response:
        throttle_time_ms: int32
        error_code: int16
        error_message: string?
        entries: []?
            entity: []
                entity_type: string
                entity_name: string?
            values: []
                key: string
                value: float64
    """),
    Api(ApiKey.ALTER_CLIENT_QUOTAS, 0, 1, flexible_from=1, fields="""
        entries: []
            entity: []
                entity_type: string
                entity_name: string?
            ops: []
                key: string
                value: float64
                remove: bool
        validate_only: bool
      response:
        throttle_time_ms: int32
        entries: []
            error_code: int16
            error_message: string?
            entity: []
                entity_type: string
                entity_name: string?
    """),
    Api(ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS, 0, 0, flexible_from=0, fields="""
        users: []?
            name: string
      response:
        throttle_time_ms: int32
        error_code: int16
        error_message: string?
        results: []
            user: string
            error_code: int16
            error_message: string?
            credential_infos: []
                mechanism: int8
                iterations: int32
    """),
    Api(ApiKey.ALTER_USER_SCRAM_CREDENTIALS, 0, 0, flexible_from=0, fields="""
        deletions: []
            name: string
            mechanism: int8
        upsertions: []
            name: string
            mechanism: int8
            iterations: int32
            salt: bytes
            salted_password: bytes
      response:
        throttle_time_ms: int32
        results: []
            user: string
            error_code: int16
            error_message: string?
    """),
]  # fmt: skip

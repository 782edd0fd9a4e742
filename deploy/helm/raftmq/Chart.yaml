apiVersion: v2
name: raftmq
description: A Raft-replicated message broker for gRPC, Kafka, AMQP and SQS clients
type: application
version: 0.2.0
kubeVersion: ">=1.25.0-0"

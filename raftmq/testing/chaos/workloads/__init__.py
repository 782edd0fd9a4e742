"""The workloads of experiments. Each records every operation and its outcome in the history."""

from __future__ import annotations

import random
from collections.abc import Coroutine, Sequence
from typing import Any

from raftmq.core.metadata.topics import GROUPS_TOPIC, INTERNAL_PARTITIONS, TRANSACTIONS_TOPIC
from raftmq.core.records.batch import partition_for_key
from raftmq.testing.chaos.experiment import (
    AmqpClients,
    AskLatest,
    Churn,
    Consume,
    ConsumerGroup,
    Experiment,
    KafkaClients,
    NewestOfEachKey,
    Produce,
    SqsClients,
    Transactions,
    WorkloadPlan,
    WorkQueue,
    Zombie,
)
from raftmq.testing.chaos.workloads import (
    amqp,
    compaction,
    group,
    kafka,
    kafka_share,
    produce_consume,
    sqs,
    transactions,
    work_queue,
)
from raftmq.testing.chaos.workloads.shared_state import LoadContext


def start(plan: WorkloadPlan, load: LoadContext, number: int, seed: int, producer: int | None = None) -> None:
    """Start the tasks of the workload at index `number`. They end when ``load.stopping`` is set.

    `producer` selects a single producer of the workload ``produce``.
    """
    match plan:
        case Produce():
            for i in range(plan.producers) if producer is None else [producer]:
                sender = produce_consume.ProducerLoop(plan, load, f"producer-{number + 1}.{i + 1}")
                load.start(f"produce-{number}-{i}", sender.run())
        case Consume():
            for i in range(plan.consumers):
                load.start_background_task(
                    f"consume-{number}-{i}", produce_consume.consume(load, f"consumer-{number + 1}.{i + 1}")
                )
        case AskLatest():
            load.start(f"latest-{number}", produce_consume.poll_latest_offsets(plan, load))
        case Churn():
            for i in range(plan.clients):
                rng = random.Random(f"{seed}/{number}/{i}")
                load.start(f"churn-{number}-{i}", produce_consume.churn(plan, load, rng))
        case Zombie():
            load.start(
                f"zombie-{number}", produce_consume.ProducerTakeoverLoop(plan, load, f"zombie-{number + 1}").run()
            )
        case ConsumerGroup():
            group.start(plan, load, number, seed)
        case WorkQueue():
            work_queue.start(plan, load, number, seed)
        case KafkaClients():
            kafka.start(plan, load, number, seed)
            kafka_share.start(plan, load, number, seed)
        case AmqpClients():
            amqp.start(plan, load, number, seed)
        case SqsClients():
            sqs.start(plan, load, number, seed)
        case Transactions():
            for i in range(plan.users):
                rng = random.Random(f"{seed}/{number}/{i}")
                user = transactions.TransactionLoop(plan, load, transactions.producer_name(number, i), rng)
                load.start(f"transactions-{number}-{i}", user.run())
        case NewestOfEachKey():
            load.start(f"newest-{number}", compaction.CompactedKeyWriter(plan, load, number, seed).run())


def amqp_settings(plans: Sequence[WorkloadPlan], topic: str) -> str:
    """Return the AMQP settings of the workload topic, or an empty string if no workload uses AMQP."""
    return amqp.label(topic) if any(isinstance(plan, AmqpClients) for plan in plans) else ""


def coordinator_partition(experiment: Experiment) -> str:
    """Return the internal partition that coordinates the first consumer group or transactional producer, or ""."""
    if experiment.application is not None and experiment.application.groups:
        return _internal_partition(GROUPS_TOPIC, experiment.application.groups[0])
    for number, plan in enumerate(experiment.workloads):
        match plan:
            case ConsumerGroup():
                return _internal_partition(GROUPS_TOPIC, group.group_name(number))
            case KafkaClients() if plan.members:
                return _internal_partition(GROUPS_TOPIC, kafka.group_name(number))
            case KafkaClients() if plan.share_members:
                return _internal_partition(GROUPS_TOPIC, kafka_share.group_name(number))
            case Transactions():
                return _internal_partition(TRANSACTIONS_TOPIC, transactions.producer_name(number, 0))
            case _:
                pass
    return ""


def _internal_partition(topic: str, name: str) -> str:
    return f"{topic}/{partition_for_key(name.encode(), INTERNAL_PARTITIONS)}"


def why_unavailable(plan: WorkloadPlan, *, tls: bool) -> str:
    """Return why this workload cannot run here, or an empty string if it can."""
    if isinstance(plan, AmqpClients):
        return amqp.why_unavailable(tls=tls)
    if isinstance(plan, SqsClients):
        return sqs.why_unavailable(tls=tls)
    return kafka.why_unavailable(tls=tls) if isinstance(plan, KafkaClients) else ""


def worker(plan: WorkloadPlan, load: LoadContext, number: int, seed: int, position: int) -> Coroutine[Any, Any, None]:
    """Return the coroutine of one worker, for a workload that supports worker processes."""
    match plan:
        case ConsumerGroup():
            return group.member(plan, load, number, seed, position)
        case WorkQueue():
            return work_queue.worker(plan, load, number, seed, position)
        case _:
            raise ValueError(f"the workload {plan.workload} cannot run its workers in separate processes")


def process_names(plans: Sequence[WorkloadPlan]) -> list[str]:
    """Return the names of all workers that run in separate processes."""
    names: list[str] = []
    for number, plan in enumerate(plans):
        match plan:
            case ConsumerGroup(processes=True):
                names += group.names(plan, number)
            case WorkQueue(processes=True):
                names += work_queue.names(plan, number)
            case _:
                pass
    return names

//! A client of raftmq in Rust: `cargo run -- TOPIC HOST:PORT...`, with the addresses of several nodes.
//!
//! Sends records, reads the topic, works on it as a queue, and reads it as a member of a consumer group. Any node may die
//! meanwhile.

mod cluster;
mod login;

use std::collections::HashSet;
use std::error::Error;

use cluster::{Cluster, trailer};
use futures_util::{StreamExt, TryStreamExt, stream};
use prost::Message;
use tonic::Status;
use tonic::transport::Channel;
use uuid::Uuid;

mod pb {
    tonic::include_proto!("raftmq.v1");
}
use pb::{broker_client::BrokerClient, groups_client::GroupsClient, queue_client::QueueClient};

const COUNT: usize = 200;
const IN_FLIGHT: usize = 8;

// An answer may be larger than the 4 MiB that tonic takes by default.
fn broker(node: Channel) -> BrokerClient<Channel> {
    BrokerClient::new(node).max_decoding_message_size(usize::MAX)
}

fn queue(node: Channel) -> QueueClient<Channel> {
    QueueClient::new(node).max_decoding_message_size(usize::MAX)
}

fn groups(node: Channel) -> GroupsClient<Channel> {
    GroupsClient::new(node).max_decoding_message_size(usize::MAX)
}

/// Sends one call per record with several in flight, so records of one key may be reordered.
async fn produce(cluster: &Cluster, topic: &str, values: &[String]) -> Result<(), Status> {
    stream::iter(values.iter().enumerate())
        .map(async |(n, value)| {
            let key = format!("customer {}", n % 20);
            let request = pb::ProduceRequest {
                topic: topic.into(),
                records: vec![pb::Record {
                    key: Some(key.into()),
                    value: Some(value.clone().into()),
                    ..Default::default()
                }],
                message_id: value.clone(), // sent again under it, the record is there once
                ..Default::default()
            };
            cluster.call(request, async |node, request| broker(node).produce(request).await).await
        })
        .buffer_unordered(IN_FLIGHT)
        .try_for_each(async |_| Ok(()))
        .await
}

/// The values of all records that are in the topic now.
async fn read(cluster: &Cluster, topic: &str) -> Result<Vec<String>, Box<dyn Error>> {
    let request = pb::ListOffsetsRequest { topic: topic.into(), ..Default::default() };
    let bounds = cluster.call(request, async |node, request| broker(node).list_offsets(request).await).await?;
    let mut values = Vec::new();
    for partition in bounds.partitions {
        let mut offset = partition.log_start_offset;
        while offset < partition.high_watermark {
            let request = pb::FetchRequest {
                topic: topic.into(),
                partition: Some(partition.partition),
                offset: Some(offset),
                ..Default::default()
            };
            let answer = cluster.call(request, async |node, request| broker(node).fetch(request).await).await?;
            for batch in answer.batches {
                values.extend(records(batch)?.iter().map(text));
            }
            offset = answer.next_offset;
        }
    }
    Ok(values)
}

/// Batches come as their producers made them. With `plain_records` the node would open them.
fn records(batch: pb::StoredBatch) -> Result<Vec<pb::Record>, Box<dyn Error>> {
    let header = batch.header.unwrap_or_default();
    let bytes = match header.codec() {
        pb::Codec::Unspecified => batch.records,
        pb::Codec::Zstd => zstd::bulk::decompress(&batch.records, header.raw_size as usize)?,
        pb::Codec::Lz4 => return Err("compressed with LZ4".into()),
        pb::Codec::Kafka => unreachable!("a node sends this codec only with `kafka_batches`"),
    };
    Ok(pb::RecordSet::decode(&*bytes)?.records)
}

fn text(record: &pb::Record) -> String {
    String::from_utf8_lossy(record.value()).into_owned()
}

/// Some messages of a queue. Any number of workers may do this: each message is with one of them at a time.
async fn work(
    cluster: &Cluster,
    topic: &str,
    mut handle: impl FnMut(&pb::QueueMessage) -> Result<(), String>,
) -> Result<(), Status> {
    let (topic, group) = (topic.to_owned(), "packing".to_owned());
    let request = pb::ReceiveRequest {
        topic: topic.clone(),
        group: group.clone(),
        max_messages: 20,
        max_wait: Some(prost_types::Duration { seconds: 5, nanos: 0 }),
        ..Default::default()
    };
    let received = cluster.call(request, async |node, request| queue(node).receive(request).await).await?;
    let mut ack = pb::AckRequest { topic: topic.clone(), group: group.clone(), ..Default::default() };
    for message in received.messages {
        let Err(error) = handle(&message) else {
            ack.tokens.push(message.token);
            continue;
        };
        // It comes again after a while.
        let (topic, group) = (topic.clone(), group.clone());
        let retry = pb::RetryRequest { topic, group, tokens: vec![message.token], error, ..Default::default() };
        cluster.call(retry, async |node, request| queue(node).retry(request).await).await?;
    }
    if !ack.tokens.is_empty() {
        // The call succeeds even where its lease was over: then the message comes again.
        let answer = cluster.call(ack, async |node, request| queue(node).ack(request).await).await?;
        answer.failures.iter().for_each(|failure| eprintln!("too late: {failure:?}"));
    }
    Ok(())
}

fn new_member(topic: &str) -> pb::HeartbeatRequest {
    pb::HeartbeatRequest {
        group: "billing".into(),
        member_id: Uuid::new_v4().into(),
        topics: vec![topic.into()],
        ..Default::default()
    }
}

/// Some records for a member of a consumer group, each at least once: what was not committed comes again. To be called
/// again within the session, 30 s unless said otherwise.
async fn consume(
    cluster: &Cluster,
    member: &mut pb::HeartbeatRequest,
    mut handle: impl FnMut(&pb::Record),
) -> Result<(), Status> {
    let answer = cluster.call(member.clone(), async |node, request| groups(node).heartbeat(request).await).await?;
    member.member_epoch = answer.member_epoch;
    member.owned = answer.assigned; // nothing else is being read here, as the next heartbeat says
    let (group, member_id, member_epoch) = (member.group.clone(), member.member_id.clone(), member.member_epoch);
    let request = pb::PollRequest {
        group: group.clone(),
        member_id: member_id.clone(),
        member_epoch,
        max_wait: Some(prost_types::Duration { seconds: 1, nanos: 0 }),
        ..Default::default()
    };
    let polled = cluster.call(request, async |node, request| groups(node).poll(request).await).await?;
    polled.records.iter().filter_map(|stored| stored.record.as_ref()).for_each(&mut handle);
    if let Some(next) = polled.next {
        let offsets = vec![next];
        let request = pb::CommitOffsetsRequest { group, member_id, member_epoch, offsets, ..Default::default() };
        cluster.call(request, async |node, request| groups(node).commit_offsets(request).await).await?;
    }
    Ok(())
}

/// It was taken for dead, and others have its partitions.
fn is_expelled(status: &Status) -> bool {
    matches!(trailer(status, "raftmq-reason"), Some("UNKNOWN_MEMBER" | "STALE_MEMBER"))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [topic, _, ..] = &arguments[..] else { return Err("usage: TOPIC HOST:PORT...".into()) };
    let cluster = Cluster::new(&arguments[1..])?;
    let run = Uuid::new_v4();
    let values: Vec<String> = (0..COUNT).map(|n| format!("{run} {n}")).collect();

    produce(&cluster, topic, &values).await?;
    println!("sent {COUNT}");

    let found = read(&cluster, topic).await?;
    let once = values.iter().filter(|value| found.iter().filter(|other| other == value).count() == 1).count();
    println!("found {once} once");

    let mut left: HashSet<String> = values.iter().cloned().collect();
    while !left.is_empty() {
        let pack = |message: &pb::QueueMessage| {
            let order = message.record.as_ref().map(text).unwrap_or_default();
            if order == values[0] && message.attempt == 1 {
                return Err("out of boxes".into());
            }
            left.remove(&order);
            Ok(())
        };
        work(&cluster, topic, pack).await?;
    }
    println!("packed {COUNT}");

    let mut left: HashSet<String> = values.iter().cloned().collect();
    let mut member = new_member(topic);
    while !left.is_empty() {
        let bill = |order: &pb::Record| {
            left.remove(&text(order));
        };
        match consume(&cluster, &mut member, bill).await {
            Err(status) if is_expelled(&status) => member = new_member(topic),
            ended => ended?,
        }
    }
    member.leave = true;
    cluster.call(member, async |node, request| groups(node).heartbeat(request).await).await?;
    println!("billed {COUNT}");
    Ok(())
}

// A client of raftmq in C++: `client TOPIC HOST:PORT...`, with the addresses of several nodes.
//
// Sends records, reads the topic, works on it as a queue, and reads it as a member of a consumer group. Any node may die
// meanwhile.
#include <zstd.h>

#include <algorithm>
#include <functional>
#include <future>
#include <random>
#include <set>

#include "cluster.h"
#include "raftmq/v1/broker.grpc.pb.h"
#include "raftmq/v1/groups.grpc.pb.h"
#include "raftmq/v1/queue.grpc.pb.h"

using namespace raftmq::v1;
using Values = std::vector<std::string>;

constexpr int kCount = 200;
constexpr int kInFlight = 8;

std::string unique_id() {
  std::random_device random;
  std::string id;
  for (int n = 0; n < 4; n++) id += std::to_string(random()) + (n < 3 ? "-" : "");
  return id;
}

// Sends one call per record with several in flight, so records of one key may be reordered.
void produce(Cluster& cluster, const std::string& topic, const Values& values) {
  std::atomic<int> next = 0;
  const auto send = [&] {
    for (int n = next++; n < kCount; n = next++) {
      ProduceRequest request;
      request.set_topic(topic);
      Record* record = request.add_records();
      record->set_key("customer " + std::to_string(n % 20));
      record->set_value(values[n]);
      request.set_message_id(values[n]);  // sent again under it, the record is there once
      cluster.call(&Broker::Stub::Produce, request);
    }
  };
  std::vector<std::future<void>> senders;
  for (int n = 0; n < kInFlight; n++) senders.push_back(std::async(std::launch::async, send));
  for (auto& sender : senders) sender.get();
}

// Batches come as their producers made them. With `plain_records` the node would open them.
RecordSet records(const StoredBatch& batch) {
  std::string bytes = batch.records();
  if (batch.header().codec() == CODEC_ZSTD) {
    bytes.resize(batch.header().raw_size());
    const size_t size = ZSTD_decompress(bytes.data(), bytes.size(), batch.records().data(), batch.records().size());
    if (ZSTD_isError(size)) throw std::runtime_error(ZSTD_getErrorName(size));
  } else if (batch.header().codec() != CODEC_UNSPECIFIED) {
    throw std::runtime_error("compressed with LZ4");
  }
  RecordSet set;
  if (!set.ParseFromString(bytes)) throw std::runtime_error("no records");
  return set;
}

// The values of all records that are in the topic now.
Values read(Cluster& cluster, const std::string& topic) {
  ListOffsetsRequest all;
  all.set_topic(topic);
  const ListOffsetsResponse bounds = cluster.call(&Broker::Stub::ListOffsets, all);
  Values values;
  for (const auto& partition : bounds.partitions()) {
    uint64_t offset = partition.log_start_offset();
    while (offset < partition.high_watermark()) {
      FetchRequest request;
      request.set_topic(topic);
      request.set_partition(partition.partition());
      request.set_offset(offset);
      const FetchResponse answer = cluster.call(&Broker::Stub::Fetch, request);
      for (const auto& batch : answer.batches()) {
        const RecordSet set = records(batch);
        for (const auto& record : set.records()) values.push_back(record.value());
      }
      offset = answer.next_offset();
    }
  }
  return values;
}

// Some messages of a queue. Any number of workers may do this: each message is with one of them at a time.
void work(Cluster& cluster, const std::string& topic, const std::function<void(const QueueMessage&)>& handle) {
  const std::string group = "packing";
  ReceiveRequest request;
  request.set_topic(topic);
  request.set_group(group);
  request.set_max_messages(20);
  request.mutable_max_wait()->set_seconds(5);
  const ReceiveResponse received = cluster.call(&Queue::Stub::Receive, request);
  AckRequest done;
  done.set_topic(topic);
  done.set_group(group);
  for (const auto& message : received.messages()) {
    try {
      handle(message);
      done.add_tokens(message.token());
    } catch (const std::exception& error) {
      RetryRequest retry;
      retry.set_topic(topic);
      retry.set_group(group);
      retry.add_tokens(message.token());
      retry.set_error(error.what());
      cluster.call(&Queue::Stub::Retry, retry);  // it comes again after a while
    }
  }
  if (done.tokens().empty()) return;
  // The call succeeds even where a lease was over: then the message comes again.
  const AckResponse answer = cluster.call(&Queue::Stub::Ack, done);
  for (const auto& failure : answer.failures()) std::cerr << "too late: " << failure.ShortDebugString() << "\n";
}

HeartbeatRequest new_member(const std::string& topic) {
  HeartbeatRequest member;
  member.set_group("billing");
  member.set_member_id(unique_id());
  member.add_topics(topic);
  return member;
}

// Some records for a member of a consumer group, each at least once: what was not committed comes again. To be called
// again within the session, 30 s unless said otherwise.
void consume(Cluster& cluster, HeartbeatRequest& member, const std::function<void(const Record&)>& handle) {
  const HeartbeatResponse told = cluster.call(&Groups::Stub::Heartbeat, member);
  member.set_member_epoch(told.member_epoch());
  *member.mutable_owned() = told.assigned();  // nothing else is being read here, as the next heartbeat says
  PollRequest poll;
  poll.set_group(member.group());
  poll.set_member_id(member.member_id());
  poll.set_member_epoch(member.member_epoch());
  poll.mutable_max_wait()->set_seconds(1);
  const PollResponse polled = cluster.call(&Groups::Stub::Poll, poll);
  for (const auto& stored : polled.records()) handle(stored.record());
  if (!polled.has_next()) return;
  CommitOffsetsRequest commit;
  commit.set_group(member.group());
  commit.set_member_id(member.member_id());
  commit.set_member_epoch(member.member_epoch());
  *commit.add_offsets() = polled.next();
  cluster.call(&Groups::Stub::CommitOffsets, commit);
}

void run(Cluster& cluster, const std::string& topic) {
  const std::string id = unique_id();
  Values values;
  for (int n = 0; n < kCount; n++) values.push_back(id + " " + std::to_string(n));

  produce(cluster, topic, values);
  std::cout << "sent " << kCount << std::endl;

  const Values found = read(cluster, topic);
  const auto is_there_once = [&](const auto& value) { return std::count(found.begin(), found.end(), value) == 1; };
  std::cout << "found " << std::count_if(values.begin(), values.end(), is_there_once) << " once" << std::endl;

  std::set<std::string> left(values.begin(), values.end());
  while (!left.empty()) {
    work(cluster, topic, [&](const QueueMessage& message) {
      const std::string& order = message.record().value();
      if (order == values[0] && message.attempt() == 1) throw std::runtime_error("out of boxes");
      left.erase(order);
    });
  }
  std::cout << "packed " << kCount << std::endl;

  left.insert(values.begin(), values.end());
  HeartbeatRequest member = new_member(topic);
  while (!left.empty()) {
    try {
      consume(cluster, member, [&](const Record& order) { left.erase(order.value()); });
    } catch (const CallFailed& error) {
      if (error.reason != "UNKNOWN_MEMBER" && error.reason != "STALE_MEMBER") throw;
      member = new_member(topic);  // it was taken for dead, and others have its partitions
    }
  }
  member.set_leave(true);
  cluster.call(&Groups::Stub::Heartbeat, member);
  std::cout << "billed " << kCount << std::endl;
}

int main(int argc, char** argv) try {
  if (argc < 3) throw std::runtime_error("usage: client TOPIC HOST:PORT...");
  Cluster cluster({argv + 2, argv + argc});
  run(cluster, argv[1]);
} catch (const std::exception& error) {
  std::cerr << error.what() << "\n";
  return 1;
}

package client;

import com.github.luben.zstd.Zstd;
import com.google.protobuf.ByteString;
import com.google.protobuf.Duration;
import com.google.protobuf.InvalidProtocolBufferException;
import io.grpc.StatusRuntimeException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.function.Consumer;
import java.util.stream.IntStream;
import raftmq.v1.BrokerGrpc;
import raftmq.v1.BrokerOuterClass.FetchRequest;
import raftmq.v1.BrokerOuterClass.ListOffsetsRequest;
import raftmq.v1.BrokerOuterClass.ProduceRequest;
import raftmq.v1.GroupsGrpc;
import raftmq.v1.GroupsOuterClass.CommitOffsetsRequest;
import raftmq.v1.GroupsOuterClass.HeartbeatRequest;
import raftmq.v1.GroupsOuterClass.PollRequest;
import raftmq.v1.QueueGrpc;
import raftmq.v1.QueueOuterClass.AckRequest;
import raftmq.v1.QueueOuterClass.QueueMessage;
import raftmq.v1.QueueOuterClass.ReceiveRequest;
import raftmq.v1.QueueOuterClass.RetryRequest;
import raftmq.v1.Types.Record;
import raftmq.v1.Types.RecordSet;
import raftmq.v1.Types.StoredBatch;

/**
 * A client of raftmq in Java. Arguments: TOPIC HOST:PORT..., with the addresses of several nodes.
 *
 * <p>Sends records, reads the topic, works on it as a queue, and reads it as a member of a consumer group. Any node may
 * die meanwhile.
 */
public final class Main {
    private static final int COUNT = 200;
    private static final int IN_FLIGHT = 8;

    private final Cluster cluster;
    private final String topic;

    private Main(Cluster cluster, String topic) {
        this.cluster = cluster;
        this.topic = topic;
    }

    public static void main(String[] arguments) throws Exception {
        if (arguments.length < 2) {
            throw new IllegalArgumentException("usage: TOPIC HOST:PORT...");
        }
        UUID run = UUID.randomUUID();
        List<String> values = IntStream.range(0, COUNT).mapToObj(n -> run + " " + n).toList();
        try (Cluster cluster = new Cluster(List.of(arguments).subList(1, arguments.length))) {
            new Main(cluster, arguments[0]).run(values);
        }
    }

    private void run(List<String> values) throws Exception {
        produce(values);
        System.out.println("sent " + COUNT);

        List<String> found = read();
        long once = values.stream().filter(value -> Collections.frequency(found, value) == 1).count();
        System.out.println("found " + once + " once");

        Set<String> left = new HashSet<>(values);
        while (!left.isEmpty()) {
            work(message -> {
                String order = text(message.getRecord());
                if (order.equals(values.get(0)) && message.getAttempt() == 1) {
                    throw new IllegalStateException("out of boxes");
                }
                left.remove(order);
            });
        }
        System.out.println("packed " + COUNT);

        left.addAll(values);
        HeartbeatRequest.Builder member = newMember();
        while (!left.isEmpty()) {
            try {
                consume(member, order -> left.remove(text(order)));
            } catch (StatusRuntimeException error) {
                String reason = Cluster.trailer(error, "raftmq-reason").orElse("");
                if (!Set.of("UNKNOWN_MEMBER", "STALE_MEMBER").contains(reason)) {
                    throw error;
                }
                member = newMember(); // it was taken for dead, and others have its partitions
            }
        }
        HeartbeatRequest leave = member.setLeave(true).build();
        cluster.call(GroupsGrpc::newBlockingStub, groups -> groups.heartbeat(leave));
        System.out.println("billed " + COUNT);
    }

    /** Sends one call per record with several in flight, so records of one key may be reordered. */
    private void produce(List<String> values) throws Exception {
        ExecutorService threads = Executors.newFixedThreadPool(IN_FLIGHT);
        try {
            List<Callable<Object>> calls = new ArrayList<>();
            for (String value : values) {
                ProduceRequest request = ProduceRequest.newBuilder()
                        .setTopic(topic)
                        .addRecords(Record.newBuilder()
                                .setKey(ByteString.copyFromUtf8("customer " + calls.size() % 20))
                                .setValue(ByteString.copyFromUtf8(value)))
                        .setMessageId(value) // sent again under it, the record is there once
                        .build();
                calls.add(() -> cluster.call(BrokerGrpc::newBlockingStub, broker -> broker.produce(request)));
            }
            for (Future<Object> call : threads.invokeAll(calls)) {
                call.get();
            }
        } finally {
            threads.shutdownNow();
        }
    }

    /** The values of all records that are in the topic now. */
    private List<String> read() throws InterruptedException, InvalidProtocolBufferException {
        ListOffsetsRequest all = ListOffsetsRequest.newBuilder().setTopic(topic).build();
        var bounds = cluster.call(BrokerGrpc::newBlockingStub, broker -> broker.listOffsets(all));
        List<String> values = new ArrayList<>();
        for (var partition : bounds.getPartitionsList()) {
            long offset = partition.getLogStartOffset();
            while (offset < partition.getHighWatermark()) {
                FetchRequest request = FetchRequest.newBuilder()
                        .setTopic(topic)
                        .setPartition(partition.getPartition())
                        .setOffset(offset)
                        .build();
                var answer = cluster.call(BrokerGrpc::newBlockingStub, broker -> broker.fetch(request));
                for (StoredBatch batch : answer.getBatchesList()) {
                    records(batch).forEach(record -> values.add(text(record)));
                }
                offset = answer.getNextOffset();
            }
        }
        return values;
    }

    /** Batches come as their producers made them. With {@code plain_records} the node would open them. */
    private static List<Record> records(StoredBatch batch) throws InvalidProtocolBufferException {
        byte[] bytes = batch.getRecords().toByteArray();
        bytes = switch (batch.getHeader().getCodec()) {
            case CODEC_UNSPECIFIED -> bytes;
            case CODEC_ZSTD -> Zstd.decompress(bytes, batch.getHeader().getRawSize());
            default -> throw new IllegalStateException("compressed with LZ4");
        };
        return RecordSet.parseFrom(bytes).getRecordsList();
    }

    private static String text(Record record) {
        return record.getValue().toStringUtf8();
    }

    /** Some messages of a queue. Any number of workers may do this: each message is with one of them at a time. */
    private void work(Consumer<QueueMessage> handler) throws InterruptedException {
        String group = "packing";
        ReceiveRequest request = ReceiveRequest.newBuilder()
                .setTopic(topic)
                .setGroup(group)
                .setMaxMessages(20)
                .setMaxWait(seconds(5))
                .build();
        var received = cluster.call(QueueGrpc::newBlockingStub, queue -> queue.receive(request));
        AckRequest.Builder done = AckRequest.newBuilder().setTopic(topic).setGroup(group);
        for (QueueMessage message : received.getMessagesList()) {
            try {
                handler.accept(message);
                done.addTokens(message.getToken());
            } catch (RuntimeException error) {
                RetryRequest retry = RetryRequest.newBuilder()
                        .setTopic(topic)
                        .setGroup(group)
                        .addTokens(message.getToken())
                        .setError(error.getMessage())
                        .build();
                cluster.call(QueueGrpc::newBlockingStub, queue -> queue.retry(retry)); // it comes again after a while
            }
        }
        if (done.getTokensCount() > 0) {
            // The call succeeds even where a lease was over: then the message comes again.
            var answer = cluster.call(QueueGrpc::newBlockingStub, queue -> queue.ack(done.build()));
            answer.getFailuresList().forEach(failure -> System.err.println("too late: " + failure));
        }
    }

    private HeartbeatRequest.Builder newMember() {
        return HeartbeatRequest.newBuilder()
                .setGroup("billing")
                .setMemberId(UUID.randomUUID().toString())
                .addTopics(topic);
    }

    /**
     * Some records for a member of a consumer group, each at least once: what was not committed comes again. To be called
     * again within the session, 30 s unless said otherwise.
     */
    private void consume(HeartbeatRequest.Builder member, Consumer<Record> handler) throws InterruptedException {
        HeartbeatRequest heartbeat = member.build();
        var told = cluster.call(GroupsGrpc::newBlockingStub, groups -> groups.heartbeat(heartbeat));
        // Nothing else is being read here, as the next heartbeat says.
        member.setMemberEpoch(told.getMemberEpoch()).clearOwned().addAllOwned(told.getAssignedList());
        PollRequest poll = PollRequest.newBuilder()
                .setGroup(member.getGroup())
                .setMemberId(member.getMemberId())
                .setMemberEpoch(member.getMemberEpoch())
                .setMaxWait(seconds(1))
                .build();
        var polled = cluster.call(GroupsGrpc::newBlockingStub, groups -> groups.poll(poll));
        polled.getRecordsList().forEach(stored -> handler.accept(stored.getRecord()));
        if (polled.hasNext()) {
            CommitOffsetsRequest commit = CommitOffsetsRequest.newBuilder()
                    .setGroup(member.getGroup())
                    .setMemberId(member.getMemberId())
                    .setMemberEpoch(member.getMemberEpoch())
                    .addOffsets(polled.getNext())
                    .build();
            cluster.call(GroupsGrpc::newBlockingStub, groups -> groups.commitOffsets(commit));
        }
    }

    private static Duration seconds(int seconds) {
        return Duration.newBuilder().setSeconds(seconds).build();
    }
}

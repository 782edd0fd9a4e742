package client;

import com.google.protobuf.ByteString;
import io.grpc.Grpc;
import java.util.concurrent.TimeUnit;
import raftmq.v1.BrokerGrpc;
import raftmq.v1.BrokerOuterClass.FetchRequest;
import raftmq.v1.BrokerOuterClass.ProduceRequest;
import raftmq.v1.Types.Record;

public final class Hello {
    public static void main(String[] arguments) throws Exception {
        var channel = Grpc.newChannelBuilder(arguments[0], Login.fromEnvironment()).build();
        var broker = BrokerGrpc.newBlockingStub(channel).withDeadlineAfter(30, TimeUnit.SECONDS);

        var receipt = broker.produce(ProduceRequest.newBuilder()
                .setTopic("greetings")
                .addRecords(Record.newBuilder().setValue(ByteString.copyFromUtf8("hello")))
                .build()).getReceipt();
        var fetched = broker.fetch(FetchRequest.newBuilder()
                .setTopic("greetings")
                .setPartition(receipt.getPartition())
                .setOffset(receipt.getBaseOffset())
                .setPlainRecords(true)
                .build());
        System.out.println(fetched.getRecords(0).getRecord().getValue().toStringUtf8());
        channel.shutdown().awaitTermination(5, TimeUnit.SECONDS);
    }
}

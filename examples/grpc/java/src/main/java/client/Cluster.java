package client;

import io.grpc.ChannelCredentials;
import io.grpc.Grpc;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.StatusRuntimeException;
import io.grpc.stub.AbstractBlockingStub;
import java.io.IOException;
import java.security.cert.CertificateException;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Function;

/** Calls to a cluster of which any node may die: a channel to each, and the next one after a failure. */
final class Cluster implements AutoCloseable {
    private static final Duration DEADLINE = Duration.ofSeconds(10); // of one attempt
    private static final Duration TIMEOUT = Duration.ofSeconds(60); // for a call, retries included

    private final List<ManagedChannel> nodes;
    private final AtomicInteger turn = new AtomicInteger();

    Cluster(List<String> addresses) throws IOException, CertificateException {
        ChannelCredentials credentials = Login.fromEnvironment();
        nodes = addresses.stream().map(address -> connect(address, credentials)).toList();
    }

    private static ManagedChannel connect(String address, ChannelCredentials credentials) {
        return Grpc.newChannelBuilder(address, credentials)
                .maxInboundMessageSize(Integer.MAX_VALUE) // an answer may be larger than the 4 MiB of the default
                .build();
    }

    /** The answer of whichever node gives one. Only for calls that are safe to repeat: see message_id for Produce. */
    <S extends AbstractBlockingStub<S>, A> A call(Function<ManagedChannel, S> service, Function<S, A> method)
            throws InterruptedException {
        Instant end = Instant.now().plus(TIMEOUT);
        while (true) {
            int now = turn.get();
            S stub = service.apply(nodes.get(Math.floorMod(now, nodes.size())));
            try {
                return method.apply(stub.withDeadlineAfter(DEADLINE.toMillis(), TimeUnit.MILLISECONDS));
            } catch (StatusRuntimeException error) {
                if (!maySucceedLater(error) || Instant.now().isAfter(end)) {
                    throw error;
                }
                System.err.println("trying again after " + error.getMessage());
                turn.compareAndSet(now, now + 1); // of several calls that fail together, one moves on for all
                Thread.sleep(trailer(error, "raftmq-retry-after-ms").map(Long::valueOf).orElse(100L));
            }
        }
    }

    private static boolean maySucceedLater(StatusRuntimeException error) {
        return trailer(error, "raftmq-retriable").map("true"::equals).orElseGet(() -> switch (error.getStatus().getCode()) {
            case UNAVAILABLE, UNKNOWN, INTERNAL, CANCELLED, DEADLINE_EXCEEDED -> true; // the connection broke
            default -> false; // such as RESOURCE_EXHAUSTED, which gRPC says of an answer above the client's limit
        });
    }

    /** What a node says of a failed call, such as {@code raftmq-reason}. */
    static Optional<String> trailer(StatusRuntimeException error, String name) {
        return Optional.ofNullable(error.getTrailers())
                .map(trailers -> trailers.get(Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER)));
    }

    @Override
    public void close() {
        nodes.forEach(ManagedChannel::shutdown);
    }
}

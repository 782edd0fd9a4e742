package client;

import static java.nio.charset.StandardCharsets.UTF_8;

import io.grpc.CallCredentials;
import io.grpc.ChannelCredentials;
import io.grpc.CompositeChannelCredentials;
import io.grpc.InsecureChannelCredentials;
import io.grpc.Metadata;
import io.grpc.TlsChannelCredentials;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Base64;
import java.util.concurrent.Executor;
import java.util.regex.MatchResult;
import java.util.regex.Pattern;
import java.util.stream.Collectors;

/** TLS and a password, from the variables RAFTMQ_TLS, RAFTMQ_USER and RAFTMQ_PASSWORD_FILE. */
final class Login extends CallCredentials {
    private final String authorization;

    private Login(String user, String password) {
        authorization = "Basic " + Base64.getEncoder().encodeToString((user + ":" + password).getBytes(UTF_8));
    }

    static ChannelCredentials fromEnvironment() throws IOException {
        if (variable("RAFTMQ_TLS").isEmpty()) {
            return InsecureChannelCredentials.create();
        }
        // The file holds the certificate authorities, after the client's key and certificate if it has any.
        String pem = readFile("RAFTMQ_TLS");
        var tls = TlsChannelCredentials.newBuilder().trustManager(blocks(pem, "CERTIFICATE"));
        if (pem.contains("PRIVATE KEY")) {
            tls.keyManager(blocks(pem, "CERTIFICATE"), blocks(pem, "PRIVATE KEY"));
        }
        if (variable("RAFTMQ_USER").isEmpty()) {
            return tls.build();
        }
        String password = readFile("RAFTMQ_PASSWORD_FILE").lines().findFirst().orElse("");
        return CompositeChannelCredentials.create(tls.build(), new Login(variable("RAFTMQ_USER"), password));
    }

    @Override
    public void applyRequestMetadata(RequestInfo request, Executor executor, MetadataApplier applier) {
        Metadata metadata = new Metadata();
        metadata.put(Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER), authorization);
        applier.apply(metadata);
    }

    private static String variable(String name) {
        return System.getenv().getOrDefault(name, "");
    }

    /** Reads the file that a variable names, without a byte order mark. */
    private static String readFile(String name) throws IOException {
        if (variable(name).isEmpty()) {
            throw new IOException(name + " must name a file");
        }
        return Files.readString(Path.of(variable(name))).replaceFirst("^\uFEFF", "");
    }

    private static InputStream blocks(String pem, String label) {
        var block = Pattern.compile("-----BEGIN %s-----[^-]+-----END %<s-----".formatted(label));
        String found = block.matcher(pem).results().map(MatchResult::group).collect(Collectors.joining("\n"));
        return new ByteArrayInputStream(found.getBytes(UTF_8));
    }
}

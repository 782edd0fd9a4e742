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
import java.security.cert.CertificateException;
import java.security.cert.CertificateFactory;
import java.security.cert.X509Certificate;
import java.util.ArrayList;
import java.util.Base64;
import java.util.List;
import java.util.concurrent.Executor;
import java.util.regex.MatchResult;
import java.util.regex.Pattern;

/** TLS and a password, from the variables RAFTMQ_TLS, RAFTMQ_USER and RAFTMQ_PASSWORD_FILE. */
final class Login extends CallCredentials {
    private final String authorization;

    private Login(String user, String password) {
        authorization = "Basic " + Base64.getEncoder().encodeToString((user + ":" + password).getBytes(UTF_8));
    }

    static ChannelCredentials fromEnvironment() throws IOException, CertificateException {
        if (variable("RAFTMQ_TLS").isEmpty()) {
            return InsecureChannelCredentials.create();
        }
        // The file holds the certificate authorities, after the client's key and certificate if it has any.
        String pem = readFile("RAFTMQ_TLS");
        List<String> certificates = blocks(pem, "CERTIFICATE");
        var tls = TlsChannelCredentials.newBuilder().trustManager(stream(certificates));
        if (pem.contains("PRIVATE KEY")) {
            tls.keyManager(stream(chain(certificates)), stream(blocks(pem, "PRIVATE KEY")));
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

    /** Returns the first certificate, followed by those that lead to its root. Java accepts no other order. */
    private static List<String> chain(List<String> certificates) throws CertificateException {
        var factory = CertificateFactory.getInstance("X.509");
        List<X509Certificate> parsed = factory.generateCertificates(stream(certificates)).stream()
                .map(X509Certificate.class::cast)
                .toList();
        var subjects = parsed.stream().map(X509Certificate::getSubjectX500Principal).toList();
        List<String> chain = new ArrayList<>();
        for (int i = 0; i >= 0 && !chain.contains(certificates.get(i)); ) {
            chain.add(certificates.get(i));
            i = subjects.indexOf(parsed.get(i).getIssuerX500Principal());
        }
        return chain;
    }

    private static List<String> blocks(String pem, String label) {
        var block = Pattern.compile("-----BEGIN %s-----[^-]+-----END %<s-----".formatted(label));
        return block.matcher(pem).results().map(MatchResult::group).toList();
    }

    private static InputStream stream(List<String> blocks) {
        return new ByteArrayInputStream(String.join("\n", blocks).getBytes(UTF_8));
    }
}

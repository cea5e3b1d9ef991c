import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.ClientBuilder;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.watch.WatchResponse;
import io.grpc.netty.GrpcSslContexts;
import java.io.File;
import java.nio.charset.StandardCharsets;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;

/** Exercises jetcd on a comma-separated list of URLs, or on a gRPC target. */
public final class Endpoint {
    private static final ByteSequence VALUE = ByteSequence.from("value", StandardCharsets.UTF_8);

    private Endpoint() {}

    public static void main(String[] arguments) throws Exception {
        String endpoint = arguments[0];
        ClientBuilder builder = endpoint.startsWith("http")
            ? Client.builder().endpoints(endpoint.split(","))
            : Client.builder().target(endpoint);
        if (endpoint.startsWith("https:")) {
            File trusted = new File(System.getenv("CA_FILE"));
            builder.sslContext(GrpcSslContexts.forClient().trustManager(trusted).build());
        }
        try (Client client = builder.build()) {
            // Several rounds, so that requests refer to earlier headers.
            for (int round = 0; round < 3; round++) {
                String key = ProcessHandle.current().pid() + "/" + round;
                exercise(client, ByteSequence.from(key, StandardCharsets.UTF_8));
            }
        }
        System.exit(0);
    }

    /** Writes the key under a lease, and sees it by a get and by a watch. */
    private static void exercise(Client client, ByteSequence key) throws Exception {
        long lease = get(client.getLeaseClient().grant(600)).getID();
        var put = get(client.getKVClient().put(key, VALUE, PutOption.builder().withLeaseId(lease).build()));
        expect(VALUE, get(client.getKVClient().get(key)).getKvs().get(0).getValue());
        var watched = new CompletableFuture<WatchResponse>();
        var from = WatchOption.builder().withRevision(put.getHeader().getRevision()).build();
        var watcher = client.getWatchClient().watch(key, from, watched::complete);
        expect(VALUE, get(watched).getEvents().get(0).getKeyValue().getValue());
        watcher.close();
        expect(600L, get(client.getLeaseClient().keepAliveOnce(lease)).getTTL());
    }

    private static <T> T get(CompletableFuture<T> future) throws Exception {
        return future.get(30, TimeUnit.SECONDS);
    }

    private static void expect(Object expected, Object actual) {
        if (!expected.equals(actual)) {
            throw new AssertionError("got " + actual + ", want " + expected);
        }
    }
}

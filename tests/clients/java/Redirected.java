import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.lease.LeaseKeepAliveResponse;
import io.etcd.jetcd.support.Observers;
import java.nio.charset.StandardCharsets;

/** Starts one operation for tests/clients/degraded, and prints the errors that the application sees. */
public final class Redirected {
    private static final ByteSequence KEY = ByteSequence.from("key", StandardCharsets.UTF_8);

    private Redirected() {}

    public static void main(String[] arguments) throws Exception {
        Client client = Client.builder().target("ip:///" + arguments[1]).build();
        long lease = client.getLeaseClient().grant(12).get().getID();
        switch (arguments[0]) {
            case "put" -> client.getKVClient().put(KEY, KEY).whenComplete((response, error) -> report(error));
            case "get" -> client.getKVClient().get(KEY).whenComplete((response, error) -> report(error));
            case "watch" -> client.getWatchClient().watch(KEY, response -> {}, Redirected::report);
            case "keep-alive" -> client.getLeaseClient().keepAlive(
                lease, Observers.<LeaseKeepAliveResponse>builder().onError(Redirected::report).build());
            default -> throw new IllegalArgumentException(arguments[0]);
        }
        // The mock ends this process earlier.
        Thread.sleep(60_000);
        System.exit(1);
    }

    private static void report(Throwable error) {
        System.out.println("the application sees: " + error);
    }
}

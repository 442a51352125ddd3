import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.ClientBuilder;
import io.etcd.jetcd.KV;
import io.etcd.jetcd.kv.GetResponse;
import io.etcd.jetcd.options.GetOption;
import java.io.BufferedReader;
import java.io.File;
import java.io.IOException;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.stream.Collectors;

/** The context of one check: the clients, a key prefix, and assertions. */
final class Check {
    interface Body {
        void run(Check check) throws Exception;
    }

    private static final BufferedReader HARNESS =
        new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    static final String[] ENDPOINTS = setting("ENDPOINTS").split(",");

    final Client client;
    final Client root;
    final KV kv;
    final String dir;

    Check(Client client, Client root, String name) {
        this.client = client;
        this.root = root;
        this.kv = client.getKVClient();
        this.dir = setting("PREFIX") + "java/" + name + "/";
    }

    void check(String name, Body body) {
        try {
            body.run(new Check(client, root, name));
            System.out.println("ok " + name);
        } catch (Exception error) {
            error.printStackTrace();
            System.out.println("FAIL " + name + ": " + error.toString().replace('\n', ' '));
        }
    }

    static String setting(String name) {
        return Objects.requireNonNull(System.getenv("SUITE_" + name), name);
    }

    static ClientBuilder connect(String user, String password, String... endpoints) throws IOException {
        return Client.builder().endpoints(endpoints).user(bytes(user)).password(bytes(password))
            .keepaliveTime(Duration.ofSeconds(10)).keepaliveTimeout(Duration.ofSeconds(5))
            .keepaliveWithoutCalls(false)
            .sslContext(tls -> tls.trustManager(new File(setting("CA"))));
    }

    static Client asRoot(String... endpoints) throws IOException {
        return connect("root", setting("ROOT_PASSWORD"), endpoints).build();
    }

    static ByteSequence bytes(String text) {
        return ByteSequence.from(text, StandardCharsets.UTF_8);
    }

    ByteSequence key(String name) {
        return bytes(dir + name);
    }

    /** Returns the response of a call, which must arrive in time. */
    static <T> T have(Future<T> answer) throws Exception {
        return answer.get(60, TimeUnit.SECONDS);
    }

    static void equal(String what, Object got, Object want) {
        if (!Objects.equals(got, want)) {
            throw new IllegalStateException(what + " is " + got + " and not " + want);
        }
    }

    static void refused(Future<?> answer, String text) throws Exception {
        try {
            throw new IllegalStateException("the answer is " + have(answer) + " and not " + text);
        } catch (ExecutionException error) {
            equal("`" + text + "` in " + error, error.toString().contains(text), true);
        }
    }

    /** Repeats a call until it succeeds, as applications do. */
    static <T> T insist(Callable<Future<T>> call) throws Exception {
        while (true) {
            try {
                return call.call().get(3, TimeUnit.SECONDS);
            } catch (ExecutionException | TimeoutException error) {
                Thread.sleep(20);
            }
        }
    }

    static void until(String what, Callable<Boolean> asked) throws Exception {
        long end = System.nanoTime() + TimeUnit.SECONDS.toNanos(60);
        while (!asked.call()) {
            equal("in time: " + what, System.nanoTime() < end, true);
            Thread.sleep(20);
        }
    }

    static void tell(String line, String answer) throws IOException {
        System.out.println(line);
        equal("the harness", HARNESS.readLine(), answer);
    }

    /** Puts a, b, c and d with the values 4, 3, 2 and 1, and returns the revision of each. */
    List<Long> fill() throws Exception {
        List<Long> revisions = new ArrayList<>();
        for (int at = 0; at < 4; at++) {
            ByteSequence value = bytes(String.valueOf(4 - at));
            revisions.add(have(kv.put(key("abcd".substring(at, at + 1)), value)).getHeader().getRevision());
        }
        return revisions;
    }

    GetResponse all(GetOption.Builder options) throws Exception {
        return have(kv.get(key(""), options.isPrefix(true).build()));
    }

    String names(GetOption.Builder options) throws Exception {
        return all(options).getKvs().stream().map(kv -> kv.getKey().toString().substring(dir.length()))
            .collect(Collectors.joining());
    }
}

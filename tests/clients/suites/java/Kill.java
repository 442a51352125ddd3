import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.KeyValue;
import io.etcd.jetcd.Lease;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.lease.LeaseKeepAliveResponse;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.support.CloseableClient;
import io.etcd.jetcd.watch.WatchEvent;
import io.etcd.jetcd.watch.WatchResponse;
import io.grpc.stub.StreamObserver;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/** Operations that must continue after the leader is killed or a member is silent. */
final class Kill implements StreamObserver<LeaseKeepAliveResponse> {
    private final Check c;
    private final String flow;
    private final Map<ByteSequence, Long> times = new HashMap<>();
    private long last;
    private String disorder = "";
    private volatile int written;
    private volatile int kept;
    /** Id of the member that sent the last event. */
    private volatile long member;
    private volatile boolean stop;

    Kill(Check c) {
        this.c = c;
        this.flow = c.dir + "flow/";
    }

    private void write() {
        try {
            while (!stop) {
                ByteSequence key = Check.bytes(String.format("%s%06d", flow, written));
                Check.insist(() -> c.kv.put(key, Check.bytes("1")));
                written++;
                Thread.sleep(5);
            }
        } catch (Exception error) {
            throw new IllegalStateException(error);
        }
    }

    private synchronized void take(WatchResponse answer) {
        for (WatchEvent event : answer.getEvents()) {
            long revision = event.getKeyValue().getModRevision();
            if (revision <= last) {
                disorder = "revision " + revision + " came after " + last;
            }
            last = revision;
            member = answer.getHeader().getMemberId();
            times.merge(event.getKeyValue().getKey(), 1L, Long::sum);
        }
    }

    private synchronized long last() {
        return last;
    }

    @Override
    public void onNext(LeaseKeepAliveResponse answer) {
        kept++;
    }

    @Override
    public void onError(Throwable error) {
        error.printStackTrace();
    }

    @Override
    public void onCompleted() {
        System.err.println("the lease is kept no longer");
    }

    void live() throws Exception {
        Lease leases = c.client.getLeaseClient();
        long lease = Check.have(leases.grant(15)).getID();
        Check.have(c.kv.put(c.key("kept"), Check.bytes("1"), PutOption.builder().withLeaseId(lease).build()));
        ByteSequence held = Check.have(c.client.getLockClient().lock(c.key("lock"), lease)).getKey();
        WatchOption options = WatchOption.builder().isPrefix(true).withCreateNotify(true).build();
        Thread writer = new Thread(this::write);
        try (CloseableClient keeper = leases.keepAlive(lease, this);
            Watch.Watcher watcher = c.client.getWatchClient().watch(Check.bytes(flow), options, this::take)) {
            writer.start();
            Thread.sleep(500);
            Check.tell("ready for the kill", "killed");
            int before = written;
            int keptBefore = kept;
            long killed = System.nanoTime();
            c.check("kill/writes", _ -> {
                Check.until("a hundred more", () -> written > before + 100);
                Check.equal("under 20 seconds", System.nanoTime() - killed < TimeUnit.SECONDS.toNanos(20), true);
            });
            c.check("kill/lease", _ -> {
                Check.until("it is renewed", () -> kept > keptBefore + 1);
                Check.equal("its key", Check.insist(() -> c.kv.get(c.key("kept"))).getCount(), 1L);
            });
            c.check("kill/lock", _ -> locked(held));
            Check.tell("bring it back", "back");
            Thread.sleep(500);
            stop = true;
            writer.join();
            c.check("kill/watch", _ -> complete());
            Check.equal("the watch goes on", watcher.isClosed(), false);
            Check.equal("somebody keeps the lease", keeper != null, true);
        }
    }

    /** Suspends the member that serves a watch, and writes until another serves it. */
    void leaveSilentMember() throws Exception {
        try (Watch.Watcher watcher = c.client.getWatchClient().watch(c.key("a"), this::take)) {
            writeWhileServedBy(0);
            long silent = member;
            Check.tell("suspend " + Long.toUnsignedString(silent), "suspended");
            writeWhileServedBy(silent);
            Check.equal("the watch is closed", watcher.isClosed(), false);
        }
    }

    private void writeWhileServedBy(long id) throws Exception {
        Check.until("an event from another member", () -> {
            Check.insist(() -> c.kv.put(c.key("a"), Check.bytes("1")));
            Thread.sleep(200);
            return member != id;
        });
    }

    private void locked(ByteSequence held) throws Exception {
        long lease = Check.insist(() -> c.client.getLeaseClient().grant(30)).getID();
        try {
            ByteSequence other = c.client.getLockClient().lock(c.key("lock"), lease).get(1, TimeUnit.SECONDS).getKey();
            throw new IllegalStateException("another has the lock: " + other);
        } catch (TimeoutException error) {
            Check.insist(() -> c.client.getLockClient().unlock(held));
            Check.insist(() -> c.client.getLockClient().lock(c.key("lock"), lease));
        }
    }

    /** Compares the events of the watch with the store: each key must have one event per write. */
    private void complete() throws Exception {
        GetOption all = GetOption.builder().isPrefix(true).build();
        List<KeyValue> store = Check.insist(() -> c.kv.get(Check.bytes(flow), all)).getKvs();
        long newest = store.stream().mapToLong(KeyValue::getModRevision).max().orElseThrow();
        Check.until("it sees the last event", () -> last() >= newest);
        synchronized (this) {
            Check.equal("disorder", disorder, "");
            Check.equal("keys in the store", store.size(), written);
            for (KeyValue found : store) {
                Check.equal("events of " + found.getKey(), times.get(found.getKey()), found.getVersion());
            }
        }
    }
}

import static java.nio.charset.StandardCharsets.UTF_8;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.Election;
import io.etcd.jetcd.Lease;
import io.etcd.jetcd.Maintenance;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.auth.Permission;
import io.etcd.jetcd.cluster.MemberAddResponse;
import io.etcd.jetcd.election.LeaderKey;
import io.etcd.jetcd.election.LeaderResponse;
import io.etcd.jetcd.kv.TxnResponse;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.CompactOption;
import io.etcd.jetcd.options.DeleteOption;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.LeaseOption;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.watch.WatchEvent;
import io.etcd.jetcd.watch.WatchResponse;
import java.io.ByteArrayOutputStream;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.URI;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;

/**
 * Tests all functions of `jetcd`, while the leader is killed. ../suites.py starts it and describes the protocol
 * between the two.
 */
public final class Suite {
    private Suite() {
    }

    public static void main(String[] arguments) throws Exception {
        String user = Check.setting("USER");
        try (Client client = Check.connect(user, Check.setting("PASSWORD"), Check.ENDPOINTS).build();
            Client root = Check.asRoot(Check.ENDPOINTS)) {
            Check all = new Check(client, root, "all");
            all.check("kv/put-get-delete", Suite::keys);
            all.check("kv/ranges", Suite::ranges);
            all.check("kv/refused", Suite::refusals);
            all.check("kv/namespace", Suite::namespace);
            all.check("txn/all", Suite::transactions);
            all.check("watch/all", Suite::watches);
            all.check("watch/progress", Suite::progress);
            all.check("watch/after-a-compaction", Suite::compaction);
            all.check("lease/all", Suite::leases);
            all.check("lock/all", Suite::locks);
            all.check("election/all", Suite::elections);
            all.check("auth/all", Suite::users);
            new Kill(new Check(client, root, "kill")).live();
        }
        // The restarted member has lost its tokens, and the library does not request a new one for these calls.
        try (Client client = Check.connect(user, Check.setting("PASSWORD"), Check.ENDPOINTS).build();
            Client root = Check.asRoot(Check.ENDPOINTS)) {
            Check all = new Check(client, root, "all");
            all.check("maintenance/all", Suite::maintenance);
            all.check("maintenance/move-leader", Suite::moveLeader);
            all.check("cluster/members", Suite::members);
            if (Check.setting("THROUGH").equals("none")) {
                all.check("switch/silent", own -> new Kill(own).leaveSilentMember());
            }
        }
        System.exit(0);
    }

    private static void keys(Check c) throws Exception {
        Check.have(c.kv.put(c.key("a"), Check.bytes("1")));
        PutOption before = PutOption.builder().withPrevKV().build();
        ByteSequence old = Check.have(c.kv.put(c.key("a"), Check.bytes("2"), before)).getPrevKv().getValue();
        Check.equal("the value before", old.toString(), "1");
        var found = Check.have(c.kv.get(c.key("a"))).getKvs().get(0);
        Check.equal("value, version", found.getValue() + " " + found.getVersion(), "2 2");
        DeleteOption gone = DeleteOption.builder().withPrevKV(true).build();
        Check.equal("deleted", Check.have(c.kv.delete(c.key("a"), gone)).getPrevKvs().get(0).getValue().toString(), "2");
        Check.equal("of nothing", Check.have(c.kv.delete(c.key("a"))).getDeleted(), 0L);
    }

    private static void ranges(Check c) throws Exception {
        List<Long> revisions = c.fill();
        Check.equal("all", c.names(GetOption.builder()), "abcd");
        Check.equal("by value", c.names(GetOption.builder().withSortField(GetOption.SortTarget.VALUE)
            .withSortOrder(GetOption.SortOrder.ASCEND)), "dcba");
        Check.equal("limited", c.names(GetOption.builder().withLimit(2)), "ab");
        Check.equal("more", c.all(GetOption.builder().withLimit(2)).isMore(), true);
        Check.equal("in the past", c.names(GetOption.builder().withRevision(revisions.get(1))), "ab");
        Check.equal("changed from", c.names(GetOption.builder().withMinModRevision(revisions.get(2))), "cd");
        Check.equal("created to", c.names(GetOption.builder().withMaxCreateRevision(revisions.get(1))), "ab");
        Check.equal("counted", c.all(GetOption.builder().withCountOnly(true)).getCount(), 4L);
        Check.equal("a value", c.all(GetOption.builder().withKeysOnly(true)).getKvs().get(0).getValue().size(), 0);
        c.all(GetOption.builder().withSerializable(true));
        GetOption range = GetOption.builder().withRange(c.key("d")).build();
        Check.equal("in a range", Check.have(c.kv.get(c.key("b"), range)).getCount(), 2L);
        DeleteOption every = DeleteOption.builder().isPrefix(true).build();
        Check.equal("deleted", Check.have(c.kv.delete(c.key(""), every)).getDeleted(), 4L);
    }

    private static void refusals(Check c) throws Exception {
        ByteSequence one = Check.bytes("1");
        Check.refused(c.kv.put(Check.bytes(""), one), "key is not provided");
        Check.refused(c.kv.put(Check.bytes("/elsewhere"), one), "permission denied");
        Check.refused(c.kv.put(c.key("a"), one, PutOption.builder().withLeaseId(4711).build()), "lease not found");
        GetOption future = GetOption.builder().withRevision(1L << 40).build();
        Check.refused(c.kv.get(c.key("a"), future), "future revision");
    }

    private static void namespace(Check c) throws Exception {
        try (Client inner = Check.connect(Check.setting("USER"), Check.setting("PASSWORD"), Check.ENDPOINTS)
            .namespace(c.key("")).build()) {
            Check.have(inner.getKVClient().put(Check.bytes("a"), Check.bytes("1")));
            Check.equal("inside", Check.have(inner.getKVClient().get(Check.bytes("a"))).getKvs().get(0).getKey().toString(), "a");
            Check.equal("outside", c.names(GetOption.builder()), "a");
        }
    }

    private static void transactions(Check c) throws Exception {
        Cmp missing = new Cmp(c.key("a"), Cmp.Op.EQUAL, CmpTarget.createRevision(0));
        Op put = Op.put(c.key("a"), Check.bytes("1"), PutOption.DEFAULT);
        Op get = Op.get(c.key("a"), GetOption.DEFAULT);
        Check.equal("the first", Check.have(c.kv.txn().If(missing).Then(put).Else(get).commit()).isSucceeded(), true);
        TxnResponse second = Check.have(c.kv.txn().If(missing).Then(put).Else(get).commit());
        String found = second.getGetResponses().get(0).getKvs().get(0).getValue().toString();
        Check.equal("the second", second.isSucceeded() + " " + found, "false 1");
        Cmp value = new Cmp(c.key("a"), Cmp.Op.LESS, CmpTarget.value(Check.bytes("2")));
        Cmp version = new Cmp(c.key("a"), Cmp.Op.EQUAL, CmpTarget.version(1));
        Op inner = Op.txn(new Cmp[] {value, version}, new Op[] {get}, new Op[0]);
        TxnResponse outer = Check.have(c.kv.txn().Then(inner).commit());
        Check.equal("nested", outer.getTxnResponses().get(0).getGetResponses().size(), 1);
        Check.refused(c.kv.txn().Then(put, put).commit(), "duplicate key given");
    }

    /** Watches and collects `count` events: `+a` is a put, `-a` a delete. */
    private static String seen(Check c, BlockingQueue<WatchResponse> watched, int count) throws Exception {
        List<String> all = new ArrayList<>();
        while (all.size() < count) {
            WatchResponse answer = watched.poll(15, TimeUnit.SECONDS);
            Check.equal("something was seen after " + all, answer != null, true);
            for (WatchEvent event : answer.getEvents()) {
                String sign = event.getEventType() == WatchEvent.EventType.PUT ? "+" : "-";
                all.add(sign + event.getKeyValue().getKey().toString().substring(c.dir.length()));
            }
        }
        return String.join(" ", all);
    }

    private static void watches(Check c) throws Exception {
        BlockingQueue<WatchResponse> watched = new LinkedBlockingQueue<>();
        WatchOption options = WatchOption.builder().isPrefix(true).withPrevKV(true).withCreateNotify(true).build();
        List<Long> revisions;
        try (Watch.Watcher watcher = c.client.getWatchClient().watch(c.key(""), options, watched::add)) {
            Check.equal("it begins", watched.poll(15, TimeUnit.SECONDS).isCreatedNotify(), true);
            revisions = c.fill();
            Check.equal("events", seen(c, watched, 4), "+a +b +c +d");
            Check.have(c.kv.delete(c.key("b")));
            WatchEvent event = watched.poll(15, TimeUnit.SECONDS).getEvents().get(0);
            Check.equal("the value before", event.getPrevKV().getValue().toString(), "3");
            Check.equal("it goes on", watcher.isClosed(), false);
        }
        options = WatchOption.builder().isPrefix(true).withRevision(revisions.get(0)).withNoPut(true).build();
        try (Watch.Watcher watcher = c.client.getWatchClient().watch(c.key(""), options, watched::add)) {
            Check.equal("without puts", seen(c, watched, 1), "-b");
            Check.equal("it goes on", watcher.isClosed(), false);
        }
    }

    private static void progress(Check c) throws Exception {
        BlockingQueue<WatchResponse> watched = new LinkedBlockingQueue<>();
        WatchOption options = WatchOption.builder().withProgressNotify(true).build();
        try (Watch.Watcher watcher = c.client.getWatchClient().watch(c.key("a"), options, watched::add)) {
            WatchResponse told = watched.poll(15, TimeUnit.SECONDS);
            Check.equal("it says how far it is", told != null && told.isProgressNotify(), true);
            watched.clear();
            watcher.requestProgress();
            Check.equal("and on request", watched.poll(15, TimeUnit.SECONDS).isProgressNotify(), true);
        }
    }

    private static void compaction(Check c) throws Exception {
        List<Long> revisions = c.fill();
        CompactOption physical = CompactOption.builder().withCompactPhysical(true).build();
        Check.have(c.root.getKVClient().compact(revisions.get(2), physical));
        BlockingQueue<Throwable> errors = new LinkedBlockingQueue<>();
        WatchOption options = WatchOption.builder().withRevision(revisions.get(0)).build();
        try (Watch.Watcher watcher = c.client.getWatchClient().watch(c.key("a"), options, _ -> { }, errors::add)) {
            Throwable error = errors.poll(15, TimeUnit.SECONDS);
            Check.equal("the reason", String.valueOf(error).contains("required revision has been compacted"), true);
            Check.until("it ended", watcher::isClosed);
        }
        GetOption past = GetOption.builder().withRevision(revisions.get(0)).build();
        Check.refused(c.kv.get(c.key("a"), past), "required revision has been compacted");
    }

    private static void leases(Check c) throws Exception {
        Lease leases = c.client.getLeaseClient();
        long lease = Check.have(leases.grant(60)).getID();
        Check.have(c.kv.put(c.key("a"), Check.bytes("1"), PutOption.builder().withLeaseId(lease).build()));
        Check.equal("kept", Check.have(leases.keepAliveOnce(lease)).getTTL(), 60L);
        var told = Check.have(leases.timeToLive(lease, LeaseOption.builder().withAttachedKeys().build()));
        Check.equal("granted, keys", told.getGrantedTTL() + " " + told.getKeys().size(), "60 1");
        Check.have(leases.revoke(lease));
        Check.equal("left", c.names(GetOption.builder()), "");
        Check.refused(leases.revoke(lease), "requested lease not found");
        long brief = Check.have(leases.grant(2)).getID();
        Check.have(c.kv.put(c.key("b"), Check.bytes("1"), PutOption.builder().withLeaseId(brief).build()));
        Check.until("its key goes", () -> c.names(GetOption.builder()).isEmpty());
    }

    private static void locks(Check c) throws Exception {
        Lease leases = c.client.getLeaseClient();
        ByteSequence held = Check.have(c.client.getLockClient().lock(c.key("lock"), Check.have(leases.grant(15)).getID())).getKey();
        var second = c.client.getLockClient().lock(c.key("lock"), Check.have(leases.grant(15)).getID());
        Thread.sleep(300);
        Check.equal("the second has it", second.isDone(), false);
        Check.have(c.client.getLockClient().unlock(held));
        Check.have(c.client.getLockClient().unlock(Check.have(second).getKey()));
    }

    private static void elections(Check c) throws Exception {
        Election election = c.client.getElectionClient();
        long lease = Check.have(c.client.getLeaseClient().grant(15)).getID();
        LeaderKey won = Check.have(election.campaign(c.key("e"), lease, Check.bytes("one"))).getLeader();
        BlockingQueue<String> observed = new LinkedBlockingQueue<>();
        election.observe(c.key("e"), new Election.Listener() {
            @Override
            public void onNext(LeaderResponse told) {
                observed.add(told.getKv().getValue().toString(UTF_8));
            }

            @Override
            public void onError(Throwable error) {
                observed.add(error.toString());
            }

            @Override
            public void onCompleted() {
                observed.add("the end");
            }
        });
        Check.equal("observed", observed.poll(15, TimeUnit.SECONDS), "one");
        Check.have(election.proclaim(won, Check.bytes("again")));
        Check.equal("observed next", observed.poll(15, TimeUnit.SECONDS), "again");
        Check.equal("the leader", Check.have(election.leader(c.key("e"))).getKv().getValue().toString(), "again");
        Check.have(election.resign(won));
        Check.refused(election.leader(c.key("e")), "NoLeaderException");
    }

    private static void users(Check c) throws Exception {
        var auth = c.root.getAuthClient();
        ByteSequence guest = Check.bytes("guest");
        ByteSequence reader = Check.bytes("reader");
        ByteSequence end = Check.bytes(c.dir.substring(0, c.dir.length() - 1) + "0");
        Check.have(auth.userAdd(guest, Check.bytes("one")));
        Check.have(auth.roleAdd(reader));
        Check.have(auth.roleGrantPermission(reader, c.key(""), end, Permission.Type.READ));
        Check.have(auth.userGrantRole(guest, reader));
        c.fill();
        try (Client one = Check.connect("guest", "one", Check.ENDPOINTS).build()) {
            Check.equal("a guest reads", Check.have(one.getKVClient().get(c.key("a"))).getCount(), 1L);
            Check.refused(one.getKVClient().put(c.key("a"), guest), "permission denied");
        }
        Check.equal("users", Check.have(auth.userList()).getUsers(), List.of("app", "guest", "root"));
        Check.equal("roles", Check.have(auth.roleList()).getRoles(), List.of("app", "reader", "root"));
        Check.equal("of the guest", Check.have(auth.userGet(guest)).getRoles(), List.of("reader"));
        Check.equal("of the role", Check.have(auth.roleGet(reader)).getPermissions().get(0).getKey(), c.key(""));
        Check.have(auth.userChangePassword(guest, Check.bytes("two")));
        Check.have(auth.userRevokeRole(guest, reader));
        Check.have(auth.roleRevokePermission(reader, c.key(""), end));
        Check.have(auth.roleDelete(reader));
        Check.have(auth.userDelete(guest));
        Check.refused(c.client.getAuthClient().userList(), "permission denied");
    }

    private static void maintenance(Check c) throws Exception {
        long revision = c.fill().get(3);
        Set<Integer> hashes = new HashSet<>();
        for (String endpoint : Check.ENDPOINTS) {
            try (Client one = Check.asRoot(endpoint)) {
                Maintenance maintenance = one.getMaintenanceClient();
                Check.equal("a leader", Check.have(maintenance.statusMember(endpoint)).getLeader() != 0, true);
                Check.have(one.getKVClient().get(c.key("a")));
                hashes.add(Check.have(maintenance.hashKV(endpoint, revision)).getHash());
                Check.have(maintenance.defragmentMember(endpoint));
            }
        }
        Check.equal("different hashes", hashes.size(), 1);
        Check.equal("alarms", Check.have(c.root.getMaintenanceClient().listAlarms()).getAlarms().size(), 0);
        ByteArrayOutputStream saved = new ByteArrayOutputStream();
        Check.equal("a snapshot", Check.have(c.root.getMaintenanceClient().snapshot(saved)) > 4096, true);
    }

    /** Transfers the leadership. Repeats the call until it reaches the leader, because a proxy chooses the
     * member. */
    private static void moveLeader(Check c) throws Exception {
        String first = Check.ENDPOINTS[0];
        long before = Check.have(c.root.getMaintenanceClient().statusMember(first)).getLeader();
        long transferee = Stream.of(Check.setting("MEMBER_IDS").split(","))
            .mapToLong(Long::parseUnsignedLong).filter(id -> id != before).findFirst().orElseThrow();
        for (int attempt = 0; attempt < 20; attempt++) {
            try (Client one = Check.asRoot(Check.ENDPOINTS[attempt % Check.ENDPOINTS.length])) {
                Check.have(one.getMaintenanceClient().moveLeader(transferee));
                Check.until("the transferee leads",
                    () -> Check.have(c.root.getMaintenanceClient().statusMember(first)).getLeader() == transferee);
                return;
            } catch (ExecutionException error) {
                Check.equal("`not leader` in " + error, error.toString().contains("not leader"), true);
            }
        }
        // The gRPC proxy stays connected to one member, which in this case was never the leader.
        Check.equal("nobody was the leader, and the way there", Check.setting("THROUGH"), "grpc-proxy");
    }

    private static void members(Check c) throws Exception {
        var cluster = c.root.getClusterClient();
        int members = Integer.parseInt(Check.setting("MEMBERS"));
        Check.equal("members", Check.have(cluster.listMember()).getMembers().size(), members);
        // The learner never starts. This process occupies its ports.
        try (ServerSocket ours = new ServerSocket(0, 1, InetAddress.getLoopbackAddress())) {
            List<URI> urls = List.of(URI.create("https://127.0.0.1:" + ours.getLocalPort()));
            MemberAddResponse added = null;
            while (added == null) {
                try {
                    added = Check.have(cluster.addMember(urls, true));
                } catch (ExecutionException error) {
                    // A restarted member counts as unhealthy until it has been connected for five seconds.
                    Check.equal("`unhealthy` in " + error, error.toString().contains("unhealthy cluster"), true);
                    Thread.sleep(100);
                }
            }
            long id = added.getMember().getId();
            Check.refused(cluster.promoteMember(id), "in sync with leader");
            Check.have(cluster.removeMember(id));
        }
        Check.equal("members", Check.have(cluster.listMember()).getMembers().size(), members);
    }
}

"""Differences between versions of etcd that a comparison accepts."""

# Known differences between etcd 3.5 and etcd 3.7 or later, which the subject follows.
# A row is (case, since, reason, text of the reference, text of the subject). The texts are complete normalized
# steps or lines. A row applies if reference < since <= subject, and it must then be used. With `kept`, the
# subject behaves as etcd did before `since`, and the row applies if since <= reference.

KNOWN_DIFFERENCES = []


def known_difference(case, since, reason, reference, subject, *, kept=False):
    KNOWN_DIFFERENCES.append({"case": case, "since": since, "reason": reason, "kept": kept,
                              "reference": reference, "subject": subject, "used": 0})


known_difference(
    "hashkv/at the compacted revision", "3.6",
    "each compaction keeps the hash of its revision from before (3.5.1 refused to hash it)",
    """$ etcdctl endpoint hashkv --rev 3
[2]
{"level":"warn","ts":<time>,"logger":"etcd-client","caller":"v3/retry_interceptor.go:62","msg":"retrying of unary invoker failed","target":"etcd-endpoints://<pointer>/<client-m1>","attempt":0,"error":"rpc error: code = OutOfRange desc = etcdserver: mvcc: required revision has been compacted"}
Failed to get the hash of endpoint <client-m1> (etcdserver: mvcc: required revision has been compacted)
Error: etcdserver: mvcc: required revision has been compacted
exit 1
""",
    # The response to --rev 3 before the compaction, also in etcd 3.7.4.
    """$ etcdctl endpoint hashkv --rev 3
[1]
<client-m1>, 535221974
exit 0
""")

known_difference(
    "watch/deletion at the compacted revision", "3.6",
    "compaction keeps a deletion made at the compacted revision itself, so a watch from there sees it",
    """$ etcdctl watch  --prefix --rev=3 (in the background)
[1]
PUT
b
1
exit -2
""",
    """$ etcdctl watch  --prefix --rev=3 (in the background)
[1]
DELETE
a

PUT
b
1
exit -2
""")

known_difference(
    "watch/negative revision", "3.6",
    "a negative start revision is refused; 3.5.1 watched from now on",
    """$ etcdctl watch a --rev=-1 (in the background)
[1]
PUT
a
3
exit -2
""",
    """$ etcdctl watch a --rev=-1 (in the background)
[2]
watch was canceled (etcdserver: mvcc: required revision has been compacted)
Error: watch is canceled by the server
exit 5
""")

known_difference(
    "get/keys-only of a key with a lease", "3.7",
    "fated returns the lease as etcd up to 3.6 does: clients look there whether a lock is held",
    """$ etcdctl get a --keys-only -w json
[1]
{"header":{"cluster_id":<cluster>,"member_id":<member-m1>,"revision":2,"raft_term":<term>},"kvs":[{"key":"YQ==","create_revision":2,"mod_revision":2,"version":1}],"count":1}
exit 0
""",
    """$ etcdctl get a --keys-only -w json
[1]
{"header":{"cluster_id":<cluster>,"member_id":<member-m1>,"revision":2,"raft_term":<term>},"kvs":[{"key":"YQ==","create_revision":2,"mod_revision":2,"version":1,"lease":<lease-1>}],"count":1}
exit 0
""", kept=True)


known_difference(
    "member/learner", "3.6",
    "updating the peer URLs of a learner leaves it a learner; 3.5.1 lost the mark",
    """<hidden>, unstarted, , http://127.0.0.1:3, , false
""",
    """<hidden>, unstarted, , http://127.0.0.1:3, , true
""")


known_difference(
    "gateway/errors", "3.6",
    "an unknown order is refused; 3.5.1 took it for none",
    """$ curl /v3/kv/range -d '{"key": "YQ==", "sort_order": 77}'
200 application/json
{"header":{"cluster_id":"<cluster>","member_id":"<member-m1>","raft_term":"<number>","revision":"1"}}
""",
    """$ curl /v3/kv/range -d '{"key": "YQ==", "sort_order": 77}'
400 application/json
{"code":3,"message":"etcdserver: invalid sort option"}
""")

"""Normalization: each rule hides one value that always differs between two servers, and nothing else."""

import re
import time

DURATION = r"(?:\d+(?:\.\d+)?(?:h|ms|µs|ns|m|s))+"


class LeaseIds:
    """Maps lease ids that a server chose to tokens, in the order in which they appear in a case."""

    def __init__(self):
        self.tokens = {}
        self.began = time.monotonic()  # no lease of the case is older

    def token(self, number):
        # Ids below 2^32, such as 1234, were chosen by the case and must stay visible.
        if number < 1 << 32:
            return None
        return self.tokens.setdefault(number, f"<lease-{len(self.tokens) + 1}>")


def rule_member_ids(text, cluster, leases, workdir):
    for m in cluster.members:
        if m.id is not None:
            text = re.sub(rf"\b({m.id}|{m.id:x})\b", f"<member-{m.name}>", text)
    return text


def rule_cluster_id(text, cluster, leases, workdir):
    if cluster.cluster_id is None:
        return text
    # "member add" and similar commands pad the id to 16 characters.
    return re.sub(rf"(?:(?<=cluster ) +)?\b({cluster.cluster_id}|{cluster.cluster_id:x})\b", "<cluster>", text)


def rule_added_member_ids(text, cluster, leases, workdir):
    # The id is padded to 16 characters, and one id in 16 is shorter.
    return re.sub(r"Member [ 0-9a-f]{16}( (?:added|removed|updated) )", r"Member <new-member>\1", text)


def rule_endpoints(text, cluster, leases, workdir):
    for m in cluster.members:
        text = text.replace(m.client, f"<client-{m.name}>").replace(m.peer, f"<peer-{m.name}>")
    return text


def rule_lease_ids(text, cluster, leases, workdir):
    def swap(base):
        def inner(match):
            token = leases.token(int(match[2], base))
            return match[0] if token is None else match[1] + token
        return inner

    text = re.sub(r"(\blease )([0-9a-f]{16})\b", swap(16), text)  # grant, keep-alive, timetolive, revoke
    text = re.sub(r"(?m)(^)([0-9a-f]{16})$", swap(16), text)  # lease list
    text = re.sub(r'("(?:ID|id|lease|Lease)" ?: ?)(\d+)\b', swap(10), text)  # json, fields
    text = re.sub(r"(?m)((?:^|[ =])[\w-]+/)([0-9a-f]{9,16})$", swap(16), text)  # keys of lock and elect
    return text


def rule_remaining_ttl(text, cluster, leases, workdir):
    def near(granted, left):
        return 0 <= granted - left <= time.monotonic() - leases.began + 1

    text = re.sub(r"granted with TTL\((\d+)s\), remaining\((\d+)s\)",
                  lambda m: m[0].replace(f"remaining({m[2]}s)", "remaining(<ttl>)")
                  if near(int(m[1]), int(m[2])) else m[0], text)
    text = re.sub(r'"ttl":(\d+),"granted-ttl":(\d+)',
                  lambda m: f'"ttl":<ttl>,"granted-ttl":{m[2]}' if near(int(m[2]), int(m[1])) else m[0], text)
    return re.sub(r'"TTL" : (\d+)\n"GrantedTTL" : (\d+)',
                  lambda m: f'"TTL" : <ttl>\n"GrantedTTL" : {m[2]}' if near(int(m[2]), int(m[1])) else m[0], text)


def rule_attached_keys(text, cluster, leases, workdir):
    def ordered(separator):
        return lambda m: m[1] + separator.join(sorted(m[2].split(separator))) + m[3]

    text = re.sub(r"(attached keys\(\[)(.*)(\]\))", ordered(" "), text)
    text = re.sub(r'("granted-ttl":\d+,"keys":\[)([^\]]*)(\])', ordered(","), text)
    return re.sub(r'("GrantedTTL" : \d+\n)((?:"Key" : .*\n?)*?"Key" : .*)(\n(?!"Key")|$)', ordered("\n"), text)


def rule_raft_numbers(text, cluster, leases, workdir):
    text = re.sub(r'("(?:raft_term|RaftTerm|raftTerm)" ?: ?)[1-9]\d*', r"\1<term>", text)
    text = re.sub(r'("(?:raftIndex|RaftIndex|raftAppliedIndex|RaftAppliedIndex)" ?: ?)[1-9]\d*', r"\1<index>", text)
    # endpoint status: ..., is leader, is learner, term, index, applied index, errors
    text = re.sub(r"(?m)^((?:http://)?<client-m\d>, .*, (?:true|false), (?:true|false)), [1-9]\d*, [1-9]\d*, [1-9]\d*, ",
                  r"\1, <term>, <index>, <index>, ", text)
    return re.sub(r"(?m)^(\|(?:http://)?<client-m\d>\|.*\|(?:true|false)\|(?:true|false)\|)[1-9]\d*\|[1-9]\d*\|[1-9]\d*\|",
                  r"\1<term>|<index>|<index>|", text)


def rule_versions(text, cluster, leases, workdir):
    text = re.sub(r'("(?:version|Version)" ?: ?)"\d+\.\d+\.\d+[^"]*"', r'\1"<version>"', text)
    return re.sub(r"(<member-m\d>(?:, |\|))\d+\.\d+\.\d+[^,|\s]*(?=, |\|)", r"\1<version>", text)


def rule_sizes(text, cluster, leases, workdir):
    text = re.sub(r'("(?:dbSize|dbSizeInUse|DBSize|DBSizeInUse)" ?: ?)[1-9]\d*', r"\1<size>", text)
    text = re.sub(r'("size":)"[\d.]+ [kMG]?B"', r'\1"<size>"', text)
    # After the storage version: size, size in use, and percentage not in use.
    text = re.sub(r"(<version>(?:, |\|)\d+\.\d+\.\d+)(, |\|)[\d.]+ [kMG]?B(?:, |\|)[\d.]+ [kMG]?B(?:, |\|)\d+%",
                  r"\1\2<size>\2<size>\2<share>", text)
    return re.sub(r"(<version>)(, |\|)[\d.]+ [kMG]?B(?=, |\|)", r"\1\2<size>", text)


def rule_timings(text, cluster, leases, workdir):
    text = re.sub(rf"(took = |\]\. took ){DURATION}", r"\1<time>", text)
    text = re.sub(rf'("took":)(?:"(?:now|{DURATION}|[^"]* ago)"|[\d.e-]+)', r"\1<time>", text)
    text = re.sub(rf'("Took" : ){DURATION}', r"\1<time>", text)
    return re.sub(rf"(?m)^(\|(?:http://)?<client-m\d>\|(?:true|false)\|){DURATION}", r"\1<time>", text)


def rule_deadline(text, cluster, leases, workdir):
    # The text of a timeout depends on whether the client's or the server's timer expires first.
    return re.sub(r"(?:rpc error: code = (?:Unknown|DeadlineExceeded) desc = )?(?:etcdserver: )?"
                  r"(?:context deadline exceeded|stream terminated by RST_STREAM with error code: CANCEL)",
                  "<deadline exceeded>", text)


def rule_log_lines(text, cluster, leases, workdir):
    text = re.sub(r'("ts":)(?:"[^"]*"|[\d.e+]+)', r"\1<time>", text)
    text = re.sub(r"\b0x[0-9a-f]{9,}\b|(?<=etcd-endpoints://)0x[0-9a-f]+", "<pointer>", text)
    text = re.sub(r"(LocalAddr: '127\.0\.0\.1:)\d+", r"\1<port>", text)
    return re.sub(r"client-[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", "<uuid>", text)


TABLE_LINES = str.maketrans("│─┌┬┐├┼┤└┴┘", "|-" + 9 * "+")


def rule_table_widths(text, cluster, leases, workdir):
    def row(line):
        if re.fullmatch(r"\+[-+]+\+", line):
            return "+" + "+".join("-" for _ in line.strip("+").split("+")) + "+"
        if line.startswith("| ") and line.endswith("|"):
            return "|" + "|".join(cell.strip() for cell in line[1:-1].split("|")) + "|"
        return line

    # etcdctl 3.7 and later draw tables with box characters.
    return "\n".join(row(line) for line in text.translate(TABLE_LINES).split("\n"))


def rule_work_dir(text, cluster, leases, workdir):
    return text.replace(workdir, "<dir>")


# The order matters: later rules see the tokens of earlier ones.
RULES = [
    ("work-dir", "each run has its own temp directory", rule_work_dir),
    ("log-lines", "the client's log lines carry the time, its port, a pointer or a random client id", rule_log_lines),
    ("endpoints", "each side listens on its own ports", rule_endpoints),
    ("table-widths", "columns are padded to ids, URLs and sizes, which differ", rule_table_widths),
    ("cluster-id", "derived from the peer URLs, which hold the port", rule_cluster_id),
    ("member-ids", "derived from the peer URLs, which hold the port", rule_member_ids),
    ("added-member-ids", "derived from the URL and the time of adding", rule_added_member_ids),
    ("remaining-ttl", "the TTL may have decreased by the duration of the case so far, rounded up", rule_remaining_ttl),
    ("attached-keys", "etcd keeps the keys of a lease in a hash map: their order is random", rule_attached_keys),
    ("lease-ids", "chosen by the server at random; mapped by order of appearance", rule_lease_ids),
    ("versions", "the reference and the subject are different programs", rule_versions),
    ("sizes", "the storage engines differ; a size of zero stays visible", rule_sizes),
    ("raft-numbers", "elections and internal entries differ; zero stays visible", rule_raft_numbers),
    ("deadline", "client and server hold the same deadline: which of them reports it first is a race", rule_deadline),
    ("timings", "measured by the client", rule_timings),
]

# Options for single steps in which the client itself is not deterministic.
STEP_OPTIONS = {
    "sort": "etcdctl asks the endpoints concurrently, or lists members whose ids hold the time: sort the lines",
    "repeats": "the client prints the same line every TTL/3: how often is a matter of timing, so fold repeats",
    "hide": "regular expressions for text that holds an id made from the time, or whose order depends on one",
}


def normalise(text, cluster, leases, workdir):
    for _, _, rule in RULES:
        text = rule(text, cluster, leases, workdir)
    return text

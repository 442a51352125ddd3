// Shows the members and their state.

import { alarms, cluster, isConnected, onFigures, total } from "./figures.js";
import { plot } from "./plot.js";
import {
  brief,
  complaint,
  count,
  duration,
  h,
  link,
  over,
  quantity,
  shownText,
  size,
  table,
} from "./show.js";

export const REMEDIES = {
  NOSPACE: "Its store has reached the quota: compact history or delete keys.",
  CORRUPT: "The data of the members differ, and none has a majority: restore a backup.",
};
const COLORS = 7;
const PLOTS = [
  ["reads", "Reads a second", brief],
  ["writes", "Writes and transactions a second", brief],
  ["events", "Events sent to watches a second", brief],
  ["store", "Store, in use", size],
  ["readTime", "Read latency, 99th percentile", duration],
  ["writeTime", "Write latency, 99th percentile", duration],
  ["syncTime", "Sync of the log, 99th percentile", duration],
  ["memory", "Memory", size],
  ["slowCalls", "Slow calls a second", brief],
];

/** Returns the members sorted by name. Each keeps its color while the page is open. */
export function ordered() {
  const members = [...cluster.members.values()];
  members.sort((one, other) => nameOf(one).localeCompare(nameOf(other), "en", { numeric: true }));
  members.forEach(
    (member) =>
      (member.color ??= members.filter(({ color }) => color !== undefined).length % COLORS),
  );
  return members;
}

export const nameOf = ({ name, id }) => name || id;

export function overview() {
  const [summary, notes, places] = [
    h("div", { class: "figures" }),
    h("div"),
    h("div", { class: "card wide" }),
  ];
  const causes = h("div");
  const plots = PLOTS.map(([key, title, format]) => [key, plot(title, format)]);
  const element = h(
    "div",
    {},
    notes,
    summary,
    places,
    causes,
    h(
      "div",
      { class: "plots" },
      plots.map(([, { element }]) => element),
    ),
  );
  const leave = onFigures(() => {
    const members = ordered();
    const read = members.filter(({ latest }) => latest);
    notes.replaceChildren(...complaints());
    if (!read.length) return;
    summary.replaceChildren(summed(members, read));
    places.replaceChildren(listed(members));
    causes.replaceChildren(...slowCallCauses(members));
    for (const [key, { update }] of plots) {
      update(
        members
          .filter(({ series }) => series)
          .map((member) => ({
            name: nameOf(member),
            color: member.color,
            points: member.series.map((point) => [point.at, point[key]]),
          })),
      );
    }
  });
  return { element, leave };
}

/** Returns a table of the causes of slow calls in the last ten minutes, if there were any. */
function slowCallCauses(members) {
  const rows = members.flatMap((member) =>
    (member.slowCalls ?? []).map((group) => {
      const id = group.slowest_member;
      return [
        shownText(nameOf(member)),
        shownText(group.method),
        shownText(group.cause),
        id ? shownText(nameOf(cluster.members.get(id) ?? { id })) : "–",
        count(group.calls),
        duration(group.longest_seconds),
        group.advice,
      ];
    }),
  );
  if (!rows.length) return [];
  const title = "Slow calls of the last ten minutes";
  const columns = ["Member", "Method", "Cause", "Slowest member", ">Calls", ">Longest", "Advice"];
  const listing = table(title, columns, rows, { class: "stacked" });
  return [h("section", { class: "card wide" }, h("h2", {}, title), listing)];
}

function complaints() {
  const notes = [];
  if (!cluster.reachable)
    notes.push(
      complaint("The member that this page came from does not answer. What is shown is old."),
    );
  for (const { id, alarm } of alarms()) {
    const name = nameOf(cluster.members.get(id) ?? { id });
    notes.push(
      h(
        "p",
        { class: "bad", role: "alert" },
        `Alarm ${alarm}, member `,
        shownText(name),
        `. ${REMEDIES[alarm] ?? ""} `,
        link("Manage alarms", "maintenance", {}),
      ),
    );
  }
  for (const member of ordered()) {
    const [repairs] = member.latest?.get("fated_member_repairs_last_hour") ?? [];
    if (!repairs?.value) continue;
    notes.push(
      h(
        "p",
        { class: repairs.value > 1 ? "bad" : "note" },
        "Member ",
        shownText(nameOf(member)),
        ` has needed ${quantity(repairs.value, "repair")} in the last hour. Check the disk with `,
        shownText(repairs.labels.data_dir),
        ".",
      ),
    );
  }
  if (cluster.isBehindProxy) {
    notes.push(
      h(
        "p",
        { class: "note" },
        "This page comes from a proxy, which reports the figures of one member.",
      ),
    );
  }
  if (cluster.refusal) {
    const what = cluster.refusal.needsLogin
      ? "Log in to see the other members."
      : "The members cannot be listed.";
    notes.push(
      h(
        "p",
        { class: "note" },
        `${what} The server returned: `,
        shownText(cluster.refusal.message),
      ),
    );
  }
  return notes;
}

const version = (member) => member.latest?.get("etcd_server_version")?.[0].labels.server_version;
export const versionOf = ({ version }) => (version ? shownText(version) : "–");
const leads = (member) => total(member.latest, "etcd_server_is_leader") === 1;

function summed(members, read) {
  const most = (name) => Math.max(...read.map(({ latest }) => total(latest, name)));
  const lead = read[0].raft?.lead ?? "0";
  const leader = read.find(leads) ?? cluster.members.get(lead) ?? (lead !== "0" && { id: lead });
  const quota = most("etcd_server_quota_backend_bytes");
  const used = most("etcd_mvcc_db_total_size_in_use_in_bytes");
  const sum = (name) => read.reduce((all, { latest }) => all + total(latest, name), 0);
  const figures = [
    ["Leader", leader ? shownText(nameOf(leader)) : h("span", { class: "bad" }, "none")],
    ["Term", count(Math.max(...read.map(({ raft }) => raft?.term ?? 0)))],
    ["Revision", count(most("etcd_debugging_mvcc_current_revision"))],
    ["Compacted up to", count(most("etcd_debugging_mvcc_compact_revision"))],
    ["Keys", count(most("etcd_debugging_mvcc_keys_total"))],
    [quota ? `Store, of ${size(quota)}` : "Store", size(used)],
    ["Watches", count(sum("etcd_debugging_mvcc_watcher_total"))],
    ["Alarms", alarms().length || "none"],
  ];
  return h(
    "dl",
    {},
    figures.map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value))),
  );
}

function listed(members) {
  const columns = [
    "Member",
    "Role",
    "Health",
    "Version",
    "etcd API",
    ">Term",
    ">Applied index",
    ">Lag",
    ">Store in use",
    ">File",
    ">Memory",
    ">Up",
    ">Verified",
  ];
  const rows = members.map((member) => {
    const { latest, color, raft, health } = member;
    const swatch = h("i", { class: `line line-${color}` });
    const name = h(
      "span",
      { title: `ID ${member.id}` },
      swatch,
      " ",
      shownText(nameOf(member)),
      member.id === cluster.here && h("small", { class: "quiet" }, " this one"),
    );
    if (!latest) return [name, ...unread(member)];
    const applied = total(latest, "etcd_server_proposals_applied_total");
    const lag = committedBefore(members, member.series.at(-1).at) - applied;
    const up = Date.now() / 1000 - total(latest, "process_start_time_seconds");
    const verified = total(latest, "fated_scrub_last_success_timestamp_seconds");
    return [
      name,
      roleOf(member),
      healthOf(health),
      versionOf(member),
      version(member) ?? "",
      count(raft?.term ?? 0),
      count(applied),
      h("span", { class: lag > 5000 ? "bad" : "" }, count(Math.max(0, lag))),
      size(total(latest, "etcd_mvcc_db_total_size_in_use_in_bytes")),
      size(total(latest, "etcd_mvcc_db_total_size_in_bytes")),
      size(total(latest, "process_resident_memory_bytes")),
      duration(Math.max(0, up)),
      verified ? `${duration(Math.max(0, Date.now() / 1000 - verified))} ago` : "–",
    ];
  });
  return table("Members", columns, rows, { class: "stacked" });
}

/** Returns the highest index known to be committed when a member was read. Later entries do not
 * count as lag. */
function committedBefore(members, moment) {
  const points = members.flatMap(
    ({ series = [] }) => series.findLast(({ at }) => at <= moment) ?? [],
  );
  return Math.max(0, ...points.map(({ committed }) => committed));
}

function roleOf({ latest }) {
  if (total(latest, "etcd_server_is_leader")) return "leader";
  if (total(latest, "fated_member_refilling"))
    return h("span", { class: "bad" }, "refilling, does not vote");
  if (total(latest, "etcd_server_is_learner")) return "learner";
  return total(latest, "etcd_server_has_leader")
    ? "follower"
    : h("span", { class: "bad" }, "no leader");
}

function healthOf(health) {
  if (!health) return h("span", { class: "quiet" }, "not known");
  return health.health === "true"
    ? h("span", { class: "badge good" }, "healthy")
    : h("span", { class: "bad" }, shownText(health.reason || "not healthy"));
}

/** Returns what the connected member reports about a member that the browser cannot reach. */
function unread(member) {
  const here = cluster.members.get(cluster.here);
  const of = (name, label) => total(here?.latest, name, (labels) => labels[label] === member.id);
  const [taken, times] = ["sum", "count"].map((part) =>
    of(`etcd_network_peer_round_trip_time_seconds_${part}`, "To"),
  );
  const way = times ? `, ${duration(taken / times)} away` : "";
  const seen = isConnected(member)
    ? `connected to ${nameOf(here)}${way}`
    : h("span", { class: "bad" }, `not connected to ${here ? nameOf(here) : "this member"}`);
  const role = here?.raft?.lead === member.id ? "leader" : member.isLearner ? "learner" : "member";
  const links = member.urls
    .filter((url) => /^https?:/.test(url))
    .map((url) => [
      " ",
      h("a", { href: `${url.replace(/\/+$/, "")}/ui`, rel: "noreferrer" }, shownText(url)),
    ]);
  return [
    role,
    over(
      seen,
      h(
        "span",
        { class: "quiet" },
        `. Its own figures cannot be read: ${member.unread || "not read yet"}.`,
        links,
      ),
    ),
  ];
}

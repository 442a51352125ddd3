// Metrics of all members, read every two seconds and kept for ten minutes. Metrics need no token,
// so none is sent to other members.

import { address, call, onSession, setHasUsers } from "./api.js";

const EVERY_MS = 2000;
const KEPT_MS = 600_000;
/** Number of readings over which latencies are computed. With fewer, rare requests would not
 * appear. */
const WINDOW = 5;
const TIMEOUT_MS = 4000;
/** Timeout of a call. It exceeds that of the server, whose error names the cause. */
const CALL_TIMEOUT_MS = 10_000;
const AGAIN_MS = 15_000;
const LIST_MS = 60_000;
/** Time after a change during which each reading includes the member list. This member may apply
 * the change later than the leader. */
const SETTLE_MS = 5000;
/** Minimum time between two points of a plot. Rates over shorter times are erratic. */
const POINT_MS = 1000;

/** Current state of the cluster. The keys of `members` are member ids in hex. */
export const cluster = {
  members: new Map(),
  here: "",
  refusal: undefined,
  reachable: true,
  isBehindProxy: false,
  hasAuthStatus: false,
  known: 0,
  listedAt: 0,
};
const listeners = new Set();
let [ticks, listings, newestListing, settledAt] = [0, 0, 0, 0];

/** Registers a callback for each reading. Returns a function that removes it. */
export function onFigures(listener) {
  listeners.add(listener);
  if (ticks) listener();
  return () => listeners.delete(listener);
}

export function begin() {
  onSession(refreshMembers); // the permissions have changed
  const tick = async () => {
    if (document.visibilityState === "visible") {
      await read();
    }
    setTimeout(tick, EVERY_MS);
  };
  tick();
}

/** Reads all members now, for example after a change of the membership. */
export function refreshMembers() {
  cluster.listedAt = 0;
  settledAt = Date.now() + SETTLE_MS;
  newestListing = listings + 1;
  return read();
}

async function read() {
  const first = ticks++ % 5 === 0;
  const own = await reading(address("."), first || !cluster.members.get(cluster.here)?.health);
  cluster.reachable = own !== undefined;
  if (own) {
    cluster.here = own.id;
    keep(own.id, own, "");
  }
  if (!own) notify(); // the calls below may wait for their timeout
  if (isListOld()) await learnMembers();
  notify();
  // Other members are read in the background, so that an unreachable one delays nothing.
  const others = [...cluster.members.values()].filter(
    (member) => member.id !== cluster.here && !member.isBeingRead,
  );
  const reads = others.map(async (member) => {
    member.isBeingRead = true;
    await readOther(member, first || !member.health);
    member.isBeingRead = false;
  });
  Promise.all(reads).then(notify);
}

const notify = () => listeners.forEach((listener) => listener());

/** Returns true if the member list should be read again. It changes rarely, and each request adds a
 * line to the audit log. */
function isListOld() {
  const known = total(cluster.members.get(cluster.here)?.latest, "etcd_network_known_peers");
  const isStarting = (one) => one.peerURLs && !one.name && isConnected(one);
  return (
    known !== cluster.known ||
    cluster.listedAt < settledAt ||
    [...cluster.members.values()].some(isStarting) ||
    Date.now() - cluster.listedAt > (cluster.refusal || !cluster.hasAuthStatus ? AGAIN_MS : LIST_MS)
  );
}

async function learnMembers() {
  cluster.known = total(cluster.members.get(cluster.here)?.latest, "etcd_network_known_peers");
  cluster.listedAt = Date.now();
  const listing = ++listings;
  // Responses can arrive out of order, for example around a login.
  const isOutdated = () => listing < (newestListing = Math.max(newestListing, listing));
  const timedCall = (path) => call(path, {}, AbortSignal.timeout(CALL_TIMEOUT_MS));
  try {
    // Unlike the member list, this call needs a quorum.
    const status = await timedCall("v3/auth/status").catch(() => undefined);
    if (isOutdated()) return;
    if (status) {
      cluster.hasAuthStatus = true;
      setHasUsers(status.enabled ?? false);
    }
    const listed = (await timedCall("v3/cluster/member/list")).members ?? [];
    if (isOutdated()) return;
    cluster.refusal = undefined;
    // A proxy lists itself here, without an ID.
    const members = listed.filter(({ ID }) => ID);
    cluster.isBehindProxy = members.length < listed.length;
    const ids = members.map(({ ID }) => BigInt(ID).toString(16));
    for (const [at, one] of members.entries()) {
      const { name = "", clientURLs: urls = [], peerURLs = [], isLearner = false } = one;
      Object.assign(member(ids[at]), { name, urls, peerURLs, isLearner });
    }
    forgetAllBut(ids);
  } catch (error) {
    if (isOutdated()) return;
    cluster.refusal = error;
    // Data read during a session is not shown after it ends.
    if (error.needsLogin) forgetAllBut([]);
  }
}

function forgetAllBut(ids) {
  for (const id of cluster.members.keys())
    if (!ids.includes(id) && id !== cluster.here) cluster.members.delete(id);
}

/** Returns the alarms of all members. Every member reports all of them. */
export function alarms() {
  const read = [...cluster.members.values()].find(({ latest }) => latest);
  const rows = read?.latest.get("etcd_debugging_server_alarms") ?? [];
  return rows.map(({ labels }) => ({ id: labels.server_id, alarm: labels.alarm_type }));
}

function member(id) {
  if (!cluster.members.has(id))
    cluster.members.set(id, { id, name: "", urls: [], readings: [], unread: "", silentUntil: 0 });
  return cluster.members.get(id);
}

/** Returns true if the member of this page has a connection to another member. */
export function isConnected({ id }) {
  const here = cluster.members.get(cluster.here)?.latest;
  return total(here, "etcd_network_active_peers", ({ Remote }) => Remote === id) > 0;
}

/** Returns the ID of the leader, or "0" without one. */
export const leaderId = () => cluster.members.get(cluster.here)?.raft?.lead ?? "0";

/** Returns a URL with the host name of this page. Members on one machine often have a certificate
 * for only one of its names. */
function atPageHost(url) {
  try {
    return Object.assign(new URL(url), { hostname: location.hostname }).origin;
  } catch {
    return location.origin;
  }
}

async function readOther(other, first) {
  const isLinked = isConnected(other);
  // A member whose connection to this one has changed is read without waiting.
  if (Date.now() < other.silentUntil && isLinked === other.isLinked) {
    other.unread = whyUnread(other);
    return;
  }
  other.isLinked = isLinked;
  for (const url of other.urls) {
    if (!/^https?:/.test(url)) continue;
    const found = await reading(new URL(`${url.replace(/\/+$/, "")}/`), first);
    // Behind a load balancer, several members may share an address.
    if (found) return keep(found.id, found, url);
  }
  for (const url of other.urls.filter((one) => /^https?:/.test(one)).map(atPageHost)) {
    if (url === location.origin || other.urls.includes(url)) continue;
    const found = await reading(new URL(url), first);
    if (found?.id === other.id) return keep(found.id, found, url);
  }
  other.unread = whyUnread(other);
  other.latest = undefined;
  if (other.urls.length) other.silentUntil = Date.now() + AGAIN_MS;
}

/** URLs that the content security policy has blocked. It lists the ports that the members had when
 * the page was loaded. */
const blocked = new Set();
addEventListener("securitypolicyviolation", ({ blockedURI }) => blocked.add(blockedURI));

function whyUnread({ urls }) {
  if (!urls.length) return "it has not published a client URL yet";
  if (urls.some((url) => [...blocked].some((one) => one.startsWith(url))))
    return "its port is new to this page; reload the page";
  if (location.protocol === "https:" && urls.every((url) => url.startsWith("http:")))
    return "browsers send no requests without TLS from a page with TLS";
  return "this browser does not reach it, does not trust its certificate, or has none to show it";
}

/** Reads a member's metrics. Returns undefined if it does not respond. */
async function reading(base, withHealth) {
  const get = async (path) => {
    const response = await fetch(new URL(path, base), {
      cache: "no-store",
      credentials: "same-origin",
      signal: AbortSignal.timeout(TIMEOUT_MS),
    });
    return response.text();
  };
  try {
    const [metrics, variables, health, version, slowCalls] = await Promise.all([
      get("metrics"),
      get("debug/vars"),
      withHealth ? get("health") : undefined,
      withHealth ? get("version") : undefined,
      withHealth ? get(`debug/slow-calls?seconds=${KEPT_MS / 1000}`) : undefined,
    ]);
    const figures = parse(metrics);
    const id = figures.get("etcd_server_id")?.[0].labels.server_id;
    if (!id) return undefined;
    const at = Date.now();
    const isNew = !cluster.members.get(id)?.series;
    return {
      id,
      at,
      earlier: isNew ? parseHistory(await get("debug/history")) : [],
      slowCalls: slowCalls && parseJson(slowCalls)?.groups,
      figures,
      raft: JSON.parse(variables)["raft.status"],
      health: health && JSON.parse(health),
      version: version && parseVersion(version),
    };
  } catch {
    return undefined;
  }
}

/** Returns the version and commit of fated from `/version`. etcd and older members report none. */
function parseVersion(text) {
  try {
    const { fated, fatedcommit } = JSON.parse(text);
    if (!fated) return "";
    return fatedcommit && fatedcommit !== "unknown" ? `${fated} (${fatedcommit})` : String(fated);
  } catch {
    return "";
  }
}

/** Returns the value of a page that older members lack, or undefined. */
function parseJson(text) {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}

/** Returns the readings that a member has taken of itself in the last ten minutes. */
function parseHistory(text) {
  const { ages_ms: ages = [], series = {} } = parseJson(text) ?? {};
  const lines = (at) => Object.entries(series).map(([name, values]) => `${name} ${values[at]}`);
  return ages.map((age, at) => ({ at: Date.now() - age, figures: parse(lines(at).join("\n")) }));
}

function keep(id, found, url) {
  const of = member(id);
  of.slowCalls = found.slowCalls ?? of.slowCalls;
  of.url = url;
  of.unread = "";
  of.silentUntil = 0;
  of.health = found.health ?? of.health;
  of.version = found.version ?? of.version;
  of.raft = found.raft ?? of.raft;
  of.latest = found.figures;
  for (const one of [...found.earlier, found]) addPoint(of, one);
}

function addPoint(of, found) {
  if (found.at - (of.readings.at(-1)?.at ?? 0) < POINT_MS) return;
  of.readings.push({ at: found.at, figures: found.figures });
  // Only the last readings are kept completely; of earlier ones, only the plotted values.
  const { readings } = of;
  const now = drawn(readings.slice(-WINDOW - 1));
  (of.series ??= []).push({ at: found.at, ...now });
  if (readings.length > WINDOW) readings.shift();
  while (found.at - of.series[0].at > KEPT_MS) of.series.shift();
}

// Metrics format.

/** Parses the text format into families by name. Each family is a list of labels and values. */
export function parse(text) {
  const families = new Map();
  for (const line of text.split("\n")) {
    const found = /^(\w+)(?:\{(.*)\})? ([^ ]+)/.exec(line);
    if (!found) continue;
    const [, name, labels = "", value] = found;
    if (!/^(etcd|grpc_server_started|process|fated)_/.test(name)) continue;
    const pairs = [...labels.matchAll(/(\w+)="((?:[^"\\]|\\.)*)"/g)].map(([, key, text]) => [
      key,
      text.replace(/\\(.)/g, (_, char) => (char === "n" ? "\n" : char)),
    ]);
    if (!families.has(name)) families.set(name, []);
    families.get(name).push({ labels: Object.fromEntries(pairs), value: Number(value) });
  }
  return families;
}

/** Returns the sum of a family, or of its series with matching labels. */
export function total(figures, name, where = () => true) {
  return (figures?.get(name) ?? []).reduce(
    (sum, { labels, value }) => (where(labels) ? sum + value : sum),
    0,
  );
}

const READS = ({ type }) => type === "Range";
const WRITES = ({ type }) => type === "Put" || type === "DeleteRange" || type === "Txn";
const REQUESTS = "etcd_server_request_duration_seconds";

/** Computes the plotted values from the last readings. */
function drawn(readings) {
  const [last, before, first] = [readings.at(-1), readings.at(-2), readings[0]];
  const now = last.figures;
  const levels = {
    committed: total(now, "etcd_server_proposals_committed_total"),
    store: total(now, "etcd_mvcc_db_total_size_in_use_in_bytes"),
    memory: total(now, "process_resident_memory_bytes"),
  };
  // Counters of a restarted member begin at zero.
  const began = (one) => total(one.figures, "process_start_time_seconds");
  if (!before || began(before) !== began(last)) return levels;
  const seconds = (last.at - before.at) / 1000;
  const rate = (name, where) =>
    Math.max(0, total(now, name, where) - total(before.figures, name, where)) / seconds;
  const slowest = (name, where) =>
    quantile(0.99, now, began(first) === began(last) ? first.figures : before.figures, name, where);
  return {
    ...levels,
    reads: rate(`${REQUESTS}_count`, READS),
    writes: rate(`${REQUESTS}_count`, WRITES),
    readTime: slowest(REQUESTS, READS),
    writeTime: slowest(REQUESTS, WRITES),
    syncTime: slowest("etcd_disk_wal_fsync_duration_seconds"),
    events: rate("etcd_debugging_mvcc_events_total"),
    slowCalls: rate("fated_slow_calls_total"),
  };
}

/** Returns a quantile of a histogram's increase between two readings, interpolated as Prometheus
 * does. */
export function quantile(wanted, now, before, name, where = () => true) {
  const buckets = new Map();
  for (const [sign, figures] of [
    [1, now],
    [-1, before],
  ]) {
    for (const { labels, value } of figures.get(`${name}_bucket`) ?? []) {
      const bound = labels.le === "+Inf" ? Infinity : Number(labels.le);
      if (where(labels)) buckets.set(bound, (buckets.get(bound) ?? 0) + sign * value);
    }
  }
  const rows = [...buckets].sort(([one], [other]) => one - other);
  const rank = wanted * (rows.at(-1)?.[1] ?? 0);
  if (rank <= 0) return undefined;
  const at = rows.findIndex(([, sum]) => sum >= rank);
  const [from, below] = at > 0 ? rows[at - 1] : [0, 0];
  const [to, sum] = rows[at];
  return to === Infinity ? from : from + (to - from) * ((rank - below) / (sum - below));
}

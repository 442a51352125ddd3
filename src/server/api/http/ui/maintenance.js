// Lists and disarms alarms, downloads snapshots, and compacts the history.

import { call, session, stream } from "./api.js";
import { openDialog, toast, typedConfirmation } from "./dialog.js";
import { alarms, cluster, onFigures, refreshMembers, total } from "./figures.js";
import { REMEDIES, nameOf } from "./overview.js";
import {
  button,
  bytesOf,
  card,
  complaint,
  count,
  download,
  duration,
  field,
  h,
  labeled,
  shownText,
  size,
  table,
} from "./show.js";

/** Length of the SHA-256 hash that follows the database in a snapshot. */
const HASH_BYTES = 32;
/** Age of the newest restorable moment from which it is shown as a problem, as by the alert. */
const BACKUP_AGE_SECONDS_MAX = 120;
const NEEDS_ROOT = "Log in with the role root to use this.";
const NO_LEADER =
  "This member has no leader, so the snapshot may lack recent writes. Prefer another member.";

export function maintenance() {
  const list = h("div", { class: "wide" });
  const continuous = h("p");
  let drawn;
  const unsubscribe = onFigures(() => {
    Object.assign(continuous, continuousBackupState());
    const content = alarmTable();
    if (content.textContent !== drawn) list.replaceChildren(content);
    drawn = content.textContent;
  });
  const backup = backupCard(continuous);
  const leave = () => {
    unsubscribe();
    backup.cancel();
  };
  return { element: h("div", {}, card("Alarms", [], list), backup.element, historyCard()), leave };
}

function alarmTable() {
  const rows = alarms().map(({ id, alarm }) => [
    h("span", { class: "badge deleted" }, alarm),
    shownText(nameOf(cluster.members.get(id) ?? { id })),
    REMEDIES[alarm] ?? "",
    session.isAdmin && button("Disarm", () => disarm(id, alarm), { class: "small" }),
  ]);
  if (!rows.length) return h("p", { class: "quiet" }, "No alarm is raised.");
  return table("Alarms", ["Alarm", "Member", "Remedy", ">Actions"], rows, { class: "stacked" });
}

function disarm(id, alarm) {
  const submit = async () => {
    const memberID = BigInt(`0x${id}`).toString();
    await call("v3/maintenance/alarm", { action: "DEACTIVATE", memberID, alarm });
    toast("Alarm disarmed.");
    refreshMembers();
  };
  const content = h("p", {}, `Remove the cause first. ${REMEDIES[alarm] ?? ""}`);
  openDialog({ title: `Disarm ${alarm}`, content, action: "Disarm", submit, isDangerous: true });
}

/** Returns the text and the class that describe the newest restorable moment. */
function continuousBackupState() {
  const figures = [...cluster.members.values()].map(({ latest }) => latest);
  const highest = (name) => Math.max(0, ...figures.map((one) => total(one, name)));
  // A former leader keeps its last time, which is in the future if its clock was wrong.
  const timeOf = (one) => total(one, "fated_backup_restorable_timestamp_seconds");
  const timeMax = Date.now() / 1000 + BACKUP_AGE_SECONDS_MAX;
  const isPlausible = (one) => total(one, "etcd_server_is_leader") || timeOf(one) <= timeMax;
  const time = Math.max(0, ...figures.filter(isPlausible).map(timeOf));
  if (!highest("fated_backup_interval_seconds"))
    return { className: "quiet", textContent: "No continuous backup: --backup-url is not set." };
  if (!time)
    return { className: "bad", textContent: "The continuous backup has no upload yet; see the leader's log." };
  const age = Math.max(0, Date.now() / 1000 - time);
  const revision = count(highest("fated_backup_restorable_revision"));
  const moment = new Date(time * 1000).toISOString().replace(/\.\d+/, "");
  return {
    className: age > BACKUP_AGE_SECONDS_MAX ? "bad" : "",
    textContent: `Newest restorable moment: revision ${revision} at ${moment}, ${duration(age)} ago.`,
  };
}

function backupCard(continuous) {
  const state = h("div", { role: "status" });
  let running;
  const start = async () => {
    if (running) return running.abort();
    running = new AbortController();
    toggle.textContent = "Cancel";
    try {
      const bar = h("progress", { "aria-label": "Download" });
      state.replaceChildren(bar);
      // A failed status request must not prevent the backup of a member in trouble.
      const status = call("v3/maintenance/status", {}, running.signal).catch(() => undefined);
      const { parts, bytes } = await readSnapshot(running.signal, bar);
      const name = `fated-${new Date().toISOString().replace(/[-:]|\.\d+/g, "")}.db`;
      download(parts, name);
      state.replaceChildren(
        h("p", {}, `Saved ${name}, ${size(bytes)}. To create a data directory from it, run:`),
        h("pre", {}, `fatedutl snapshot restore ${name} --data-dir restored.fated`),
      );
      const member = await status;
      if (member && !member.leader)
        state.prepend(h("p", { class: "warning", role: "alert" }, NO_LEADER));
    } catch (error) {
      state.replaceChildren(running.signal.aborted ? "Canceled." : complaint(error));
    }
    running = undefined;
    toggle.textContent = "Download snapshot";
  };
  const toggle = button("Download snapshot", start, { class: "main" });
  const text = "A snapshot contains all keys with their history, and the leases, users and roles.";
  const content = [
    continuous,
    h("p", {}, text),
    session.isAdmin ? state : h("p", { class: "quiet" }, NEEDS_ROOT),
  ];
  return {
    element: card("Backup", session.isAdmin && toggle, content),
    cancel: () => running?.abort(),
  };
}

/** Returns the parts of a complete snapshot. They are blobs, which the browser can move to disk. */
async function readSnapshot(signal, bar) {
  const parts = [];
  let [bytes, expected] = [0, undefined];
  for await (const response of stream("v3/maintenance/snapshot", [{}], signal)) {
    const blob = new Blob([bytesOf(response.blob)]);
    parts.push(blob);
    bytes += blob.size;
    expected ??= bytes + Number(response.remaining_bytes ?? 0) + HASH_BYTES;
    Object.assign(bar, { max: expected, value: bytes });
  }
  if (bytes !== expected)
    throw new Error(`The snapshot ended after ${count(bytes)} bytes and was not saved. Try again.`);
  return { parts, bytes };
}

function historyCard() {
  const text =
    "Compaction frees space by deleting the versions that were replaced before a revision.";
  const tools = session.isAdmin && button("Compact history", compact, { class: "danger" });
  const hint = !session.isAdmin && h("p", { class: "quiet" }, NEEDS_ROOT);
  return card("History", tools, h("p", {}, text), hint);
}

async function compact() {
  let header;
  try {
    ({ header } = await call("v3/maintenance/status"));
  } catch (error) {
    return toast(error.message);
  }
  const properties = { type: "number", min: 1, step: 1, required: true };
  const revision = field(undefined, header.revision, properties);
  const confirmation = typedConfirmation("Type compact to confirm");
  const submit = async () => {
    confirmation.check("compact");
    await call("v3/kv/compaction", { revision: revision.value });
    toast(`History compacted up to revision ${revision.value}.`);
  };
  const text = "Earlier revisions can no longer be read, watched or restored.";
  const content = [
    h("p", {}, text),
    labeled("Oldest revision to keep", revision),
    confirmation.element,
  ];
  openDialog({ title: "Compact history", content, action: "Compact", submit, isDangerous: true });
}

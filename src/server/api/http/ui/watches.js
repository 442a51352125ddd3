// Shows the number of watches of each member, how many are behind, and a live view of one prefix.

import { stream } from "./api.js";
import { openDialog } from "./dialog.js";
import { differences } from "./diff.js";
import { onFigures, total } from "./figures.js";
import { nameOf, ordered } from "./overview.js";
import { toWire } from "./ranges.js";
import {
  button,
  bytesOf,
  card,
  complaint,
  count,
  failure,
  field,
  h,
  keyFromText,
  keyName,
  keyToText,
  labeled,
  link,
  quantity,
  question,
  shortly,
  shownText,
  table,
} from "./show.js";
import { readKey, readableRanges } from "./store.js";

const SHOWN = 200;
/** Interval at which new events are drawn, which limits the work for busy prefixes. */
const DRAW_MS = 250;
const AGAIN_MS = 2000;
/** gRPC status of a member that stops or has no leader. */
const UNAVAILABLE = 14;
/** Makes a member without a leader end the stream. Otherwise the stream stays open but silent. */
const REQUIRE_LEADER = { "Grpc-Metadata-Hasleader": "true" };

export function watches(query) {
  const figures = h("div", { class: "wide" });
  const leave = onFigures(() => figures.replaceChildren(...counts()));
  const prefix = field("watched", query.get("prefix") ?? "", {
    placeholder: "all keys",
    "aria-keyshortcuts": "p",
  });
  const [state, events] = [
    h("div", { class: "quiet", role: "status" }),
    h("div", { class: "wide" }),
  ];
  const submit = h("button", { class: "main" }, "Watch");
  let running;
  const stop = () => {
    running?.abort();
    running = undefined;
    submit.textContent = "Watch";
  };
  const toggle = async () => {
    if (running) {
      state.textContent = "Stopped.";
      return stop();
    }
    running = new AbortController();
    submit.textContent = "Stop";
    try {
      await follow(keyFromText(prefix.value), running.signal, state, events);
    } catch (error) {
      stop();
      state.replaceChildren(failure(error, "events"));
    }
    return undefined;
  };
  const label = labeled("Prefix", prefix, "grow");
  const form = question(toggle, label, submit);
  const leaveAll = () => {
    stop();
    leave();
  };
  if (query.has("prefix")) toggle();
  const cards = [
    card("Live events", [], form, state, events),
    card("Watches of all clients", [], figures),
  ];
  return { element: h("div", {}, cards), leave: leaveAll };
}

function counts() {
  const columns = [
    "Member",
    ">Streams",
    ">Watches",
    ">Behind",
    ">Events that wait",
    ">Events sent",
  ];
  const names = ["watch_stream", "watcher", "slow_watcher", "pending_events", "events"];
  const rows = ordered().map((member) => {
    const name = shownText(nameOf(member));
    if (!member.latest) return [name, ...names.map(() => "–")];
    const value = (of) => total(member.latest, `etcd_debugging_mvcc_${of}_total`);
    return [name, ...names.map((of) => count(value(of)))];
  });
  const behind =
    "A watch is behind while it reads history, because it began in the past or its client is slow.";
  return [
    table("Watches of each member", columns, rows, { class: "stacked" }),
    h("p", { class: "quiet" }, behind),
  ];
}

/** Shows events until aborted, with one watch for each readable range. After a lost connection,
 * each watch continues after its last event. */
async function follow(prefix, signal, state, place) {
  const requests = readableRanges(prefix).map((range, at) => ({
    create_request: { ...toWire(range), watch_id: at + 1 },
  }));
  const list = table(
    "Events, newest first",
    ["Revision", "Event", "Key", "Value", ">Actions"],
    [],
    {
      class: "events stacked",
    },
  );
  const [rows] = list.tBodies;
  let [seen, pending] = [0, []];
  place.replaceChildren();
  const draw = setInterval(() => {
    if (!pending.length) return;
    const rest = seen > SHOWN ? `; the last ${SHOWN} are shown` : "";
    state.textContent = `Watching. ${quantity(seen, "event")}${rest}.`;
    rows.prepend(...pending.splice(0).reverse().map(row));
    while (rows.children.length > SHOWN) rows.lastChild.remove();
    if (!list.isConnected) place.append(list);
  }, DRAW_MS);
  try {
    while (!signal.aborted) {
      let cause = "The connection was lost.";
      try {
        for await (const response of stream("v3/watch", requests, signal, REQUIRE_LEADER)) {
          const { events = [], header, canceled, cancel_reason: reason } = response;
          if (canceled)
            throw new Error(reason || "The watch has ended: its next revision was compacted.");
          const request = requests[response.watch_id - 1].create_request;
          const after = (revision) => String(BigInt(revision) + 1n);
          if (response.created) {
            request.start_revision ??= after(header.revision);
            state.textContent = `Watching from revision ${count(request.start_revision)} on.`;
            if (BigInt(request.start_revision) > BigInt(after(header.revision)))
              state.textContent =
                `Waiting for revision ${count(request.start_revision)}, but the member is at ` +
                `${count(header.revision)}. If the cluster was restored, start the watch again.`;
          }
          if (events.length) request.start_revision = after(events.at(-1).kv.mod_revision);
          seen += events.length;
          pending = pending.concat(events).slice(-SHOWN);
        }
      } catch (error) {
        if (signal.aborted) return;
        if ((error.code && error.code !== UNAVAILABLE) || error.constructor === Error) throw error;
        if (/no leader/.test(error.message)) cause = "The member has no leader.";
      }
      state.textContent = `${cause} Reconnecting …`;
      await new Promise((resolve) => setTimeout(resolve, AGAIN_MS));
    }
  } finally {
    clearInterval(draw);
  }
}

/** Decodes only the displayed part of a value, because there may be many large ones. */
function beginning(base64 = "") {
  const length = (base64.length / 4) * 3 - base64.match(/=*$/)[0].length;
  return shortly(bytesOf(base64.slice(0, 200)), 120, length);
}

function row({ type = "PUT", kv }) {
  const [key, revision] = [atob(kv.key), kv.mod_revision];
  const event = type === "DELETE" ? "deleted" : kv.version === "1" ? "created" : "changed";
  const cells = [
    count(revision),
    h("span", { class: `badge ${event}` }, event),
    link(keyName(key), "keys", { key: keyToText(key) }),
    type === "DELETE" ? "" : beginning(kv.value),
    event !== "created" && button("Changes", () => showChanges(key, revision), { class: "small" }),
  ];
  return h(
    "tr",
    {},
    cells.map((cell) => h("td", {}, cell)),
  );
}

async function showChanges(key, revision) {
  const revisions = [String(BigInt(revision) - 1n), revision];
  const names = revisions.map((one) => `revision ${count(one)}`);
  const content = await Promise.all(revisions.map((one) => readKey(key, one))).then(
    ([[before], [after]]) => differences(bytesOf(before?.value), bytesOf(after?.value), names),
    complaint,
  );
  openDialog({ title: keyName(key), content });
}

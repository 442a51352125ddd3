// Shows the number of watches of each member, how many are behind, and a live view of one prefix.

import { session, stream } from "./api.js";
import { onFigures, total } from "./figures.js";
import { rangeOf } from "./keys.js";
import { nameOf, ordered } from "./overview.js";
import {
  bytesOf,
  complaint,
  count,
  field,
  h,
  question,
  shortly,
  shown,
  shownText,
  table,
  typedBytes,
  typedText,
} from "./show.js";

const SHOWN = 200;
/** Interval at which new events are drawn, which limits the work for busy prefixes. */
const DRAW_MS = 250;
const AGAIN_MS = 2000;

export function watches(query) {
  const figures = h("div", { class: "wide" });
  const leave = onFigures(() => figures.replaceChildren(...counts()));
  const prefix = field("watched", query.get("prefix") ?? "");
  const [state, events] = [h("p", { role: "status" }), h("div", { class: "wide" })];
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
      await follow(typedBytes(prefix.value), running.signal, state, events);
    } catch (error) {
      stop();
      const hint = error.needsLogin && !session.user ? "Log in to watch keys." : "";
      state.replaceChildren(complaint(error), hint);
    }
    return undefined;
  };
  const label = h("label", { class: "grow" }, "Watch keys that begin with ", prefix);
  const form = question(toggle, label, submit);
  const leaveAll = () => {
    stop();
    leave();
  };
  return { element: h("div", {}, figures, form, state, events), leave: leaveAll };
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
  return [table("Watches of each member", columns, rows), h("p", { class: "quiet" }, behind)];
}

/** Shows events until aborted. After a lost connection, continues after the last received event. */
async function follow(prefix, signal, state, place) {
  const latest = [];
  let [seen, next, isNew] = [0, undefined, false];
  const draw = setInterval(() => {
    if (!isNew) return;
    isNew = false;
    const rest = seen > SHOWN ? `, the last ${SHOWN} are here` : "";
    state.textContent = `Watching. ${count(seen)} events${rest}.`;
    place.replaceChildren(
      table("Events, newest first", ["Revision", "What", "Key", "Value"], latest, {
        class: "events",
      }),
    );
  }, DRAW_MS);
  signal.addEventListener("abort", () => clearInterval(draw));
  try {
    while (!signal.aborted) {
      try {
        const request = { create_request: { ...rangeOf(prefix), start_revision: next } };
        for await (const answer of stream("v3/watch", request, signal)) {
          if (answer.canceled)
            throw new Error(
              answer.cancel_reason ||
                "The server ended the watch: what it should go on with was compacted.",
            );
          const from = count(next ?? answer.header.revision);
          if (answer.created) state.textContent = `Watching from revision ${from} on.`;
          const { events = [] } = answer;
          seen += events.length;
          latest.unshift(...events.slice(-SHOWN).reverse().map(row));
          latest.length = Math.min(latest.length, SHOWN);
          next = String(BigInt(answer.header.revision) + 1n);
          isNew ||= events.length > 0;
        }
      } catch (error) {
        if (signal.aborted) return;
        if (error.code || error.constructor === Error) throw error;
      }
      state.textContent = "The connection broke; trying again.";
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
  const key = bytesOf(kv.key);
  const link = `#keys?${new URLSearchParams({ key: typedText(key), at: kv.mod_revision })}`;
  const what = type === "DELETE" ? "deleted" : kv.version === "1" ? "created" : "changed";
  return [
    count(kv.mod_revision),
    what,
    h("a", { href: link }, shown(key)),
    type === "DELETE" ? "" : beginning(kv.value),
  ];
}

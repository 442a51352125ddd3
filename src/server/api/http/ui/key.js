// Shows a key: its value, its last writer, its history, and for permitted users the controls to
// change it.

import { call } from "./api.js";
import { attachLease, deleteKey, revert, transfer } from "./changes.js";
import { differences } from "./diff.js";
import { editor, hasDraft } from "./editor.js";
import { history } from "./history.js";
import {
  binaryToBytes,
  button,
  bytesOf,
  complaint,
  count,
  duration,
  failure,
  h,
  keyName,
  keyToText,
  link,
  shownText,
} from "./show.js";
import { leaseToHex, mayWrite, readKey } from "./store.js";
import { valueView } from "./value.js";

const KEY_SHOWN = 2048;

/** Shows a key at a revision, or its current state without one. `onChange` receives the key to show
 * after a write. */
export async function keyView(place, { key, revision, onChange, onClose }) {
  const title = h("h2", { class: "grow", tabindex: "-1" }, keyName(key, KEY_SHOWN));
  const close = button("Close", onClose, { "aria-keyshortcuts": "Escape" });
  const [body, past] = [h("div"), h("div")];
  const showBytes = () =>
    raw.children.length > 1 || raw.append(valueView(binaryToBytes(key), "key"));
  const raw = h("details", { ontoggle: showBytes }, h("summary", {}, "Bytes of the key"));
  place.replaceChildren(h("div", { class: "title" }, title, close), body, past, raw);
  // The focus stays in the tree or list, so that the arrow keys continue to work there.
  const focused = document.activeElement;
  if (!focused.closest(".browser") || !focused.offsetParent) title.focus();
  try {
    const [kv, header] = await readKey(key, revision);
    const showCurrent = () => {
      const absent = `The key does not exist at revision ${count(revision || header.revision)}.`;
      if (kv) showVersion(body, key, kv, revision ? undefined : onChange);
      else if (!revision && hasDraft(key)) body.replaceChildren(editor(key, undefined, onChange));
      else body.replaceChildren(h("p", { class: "note" }, absent));
    };
    showCurrent();
    /** Returns a function that replaces the body with a view of an older version. */
    const older = (draw) => async (at, readAt) => {
      const back = button("Back", () => (showCurrent(), title.focus()));
      const content = h("div");
      const text = h("span", { class: "grow" }, `Revision ${count(at)}`);
      body.replaceChildren(h("p", { class: "note bar" }, text, back), content);
      back.focus();
      try {
        await draw(content, (await readKey(key, readAt))[0]);
      } catch (error) {
        content.replaceChildren(complaint(error));
      }
    };
    history(past, key, kv, header.revision, {
      open: older((content, version) => showVersion(content, key, version)),
      compare: older(async (content, version) => {
        const [before] = await readKey(key, String(BigInt(version.mod_revision) - 1n));
        const names = [before, version].map((one) => `revision ${count(one.mod_revision)}`);
        content.append(differences(bytesOf(before.value), bytesOf(version.value), names));
      }),
      revert: mayWrite(key) && !revision && ((_, readAt) => revert(key, readAt, onChange)),
    });
  } catch (error) {
    body.replaceChildren(failure(error, "keys"));
  }
}

/** Shows a version. `onChange` is given only for the current version, which can be edited. */
function showVersion(body, key, kv, onChange) {
  const facts = [
    ["Version", count(kv.version)],
    ["Modified at revision", count(kv.mod_revision)],
    ["Created at revision", count(kv.create_revision)],
    kv.lease && ["Lease", leaseOf(kv.lease)],
  ].filter(Boolean);
  const list = h("dl", { class: "facts" }, facts.map(fact));
  const content = h("div", {}, valueView(bytesOf(kv.value), keyToText(key)));
  const edit = () => {
    tools.hidden = true;
    content.replaceChildren(editor(key, kv, onChange));
    content.querySelector("textarea").focus();
  };
  const move = (isRename) => () =>
    transfer({ source: key, shownAt: kv.mod_revision, isRename, onChange });
  const remove = () => deleteKey(key, kv, onChange);
  const isWritable = onChange && mayWrite(key);
  const tools = h(
    "div",
    { class: "tools" },
    isWritable && [
      button("Edit", edit, { class: "main", "aria-keyshortcuts": "e" }),
      button("Copy to", move(false), { "aria-keyshortcuts": "c" }),
      button("Rename", move(true), { "aria-keyshortcuts": "m" }),
      button("Lease", () => attachLease(key, kv, onChange)),
    ],
    onChange && link("Watch", "watches", { prefix: keyToText(key) }, { class: "button" }),
    isWritable && button("Delete", remove, { class: "danger", "aria-keyshortcuts": "d" }),
  );
  body.replaceChildren(list, tools, content);
  if (isWritable && hasDraft(key)) edit();
  writerOf(kv.mod_revision).then((writer) => writer && list.append(fact(["Written by", writer])));
}

const fact = ([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value));

function leaseOf(ID) {
  const left = h("span", { class: "quiet" });
  call("v3/lease/timetolive", { ID }).then(
    ({ TTL = 0 }) => (left.textContent = TTL > 0 ? ` ${duration(Number(TTL))} left` : " expired"),
    () => {}, // the link works without the remaining time
  );
  return [link(leaseToHex(ID), "leases", { id: leaseToHex(ID) }), left];
}

/** Returns the writer of a revision, if the server recorded it and the user may see it. */
async function writerOf(revision) {
  try {
    const { writer } = await call("v3/audit/revision", { revision });
    if (!writer) return undefined;
    const user = writer.user ? shownText(writer.user) : "an anonymous client";
    const time = writer.time ? `, ${new Date(writer.time).toLocaleString()}` : "";
    return [writer.lease_expired ? "the end of a lease" : user, time];
  } catch {
    return undefined;
  }
}

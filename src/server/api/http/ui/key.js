// Shows a key: its value, its last writer, its history, and for permitted users the controls to
// change it.

import { call, session } from "./api.js";
import { history, versionAt } from "./history.js";
import {
  base64Of,
  button,
  bytesOf,
  complaint,
  count,
  h,
  hexOf,
  shortly,
  shownText,
  textOf,
} from "./show.js";
import { valueView } from "./value.js";

const KEY_SHOWN = 2048;

/** Shows a key at a revision, or its current state without one. */
export async function keyView(place, key, revision) {
  const title = h("h2", { tabindex: "-1" }, shortly(key, KEY_SHOWN));
  const [body, past] = [h("div"), h("div")];
  const again = () => keyView(place, key, revision);
  const raw = h(
    "details",
    { ontoggle: () => raw.children.length > 1 || raw.append(valueView(key, "key")) },
    h("summary", {}, "Bytes of the key"),
  );
  place.replaceChildren(title, raw, body, past);
  title.focus({ preventScroll: true });
  try {
    const [kv, header] = await versionAt(key, revision);
    if (kv) showVersion(body, key, kv, revision ? undefined : again);
    else
      body.replaceChildren(
        h("p", {}, `The key is not there at revision ${count(revision || header.revision)}.`),
      );
    history(past, key, kv, header.revision, (mod) => showOlder(body, key, mod));
  } catch (error) {
    body.replaceChildren(complaint(error));
  }
}

async function showOlder(body, key, revision) {
  try {
    const [kv] = await versionAt(key, revision);
    showVersion(body, key, kv);
  } catch (error) {
    body.replaceChildren(complaint(error));
  }
}

/** Shows a version. `changed` is given only for the current version, which can be edited, and is
 * called after a change. */
function showVersion(body, key, kv, changed) {
  const value = bytesOf(kv.value);
  const facts = [
    ["Version", count(kv.version)],
    ["Modified at revision", count(kv.mod_revision)],
    ["Created at revision", count(kv.create_revision)],
    kv.lease && [
      "Lease",
      h(
        "a",
        { href: `#leases?id=${BigInt(kv.lease).toString(16)}` },
        BigInt(kv.lease).toString(16),
      ),
    ],
  ].filter(Boolean);
  const list = h("dl", { class: "facts" }, facts.map(fact));
  const own = h("div", {}, valueView(value, textOf(key) ?? hexOf(key)));
  const may = changed && session.may(base64Of(key));
  body.replaceChildren(list, may ? actions(own, key, kv, value, changed) : "", own);
  writerOf(kv.mod_revision).then((writer) => writer && list.append(fact(["Written by", writer])));
}

const fact = ([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value));

/** Returns who wrote a revision, if the server recorded it and the user may see it. */
async function writerOf(revision) {
  try {
    const { writer } = await call("v3/audit/revision", { revision });
    if (!writer) return undefined;
    const who = writer.lease_expired
      ? "the end of a lease"
      : writer.user
        ? shownText(writer.user)
        : "nobody by name";
    return [who, writer.time ? `, ${new Date(writer.time).toLocaleString()}` : ""];
  } catch {
    return undefined;
  }
}

// Changes. Each is a transaction that fails if the key has changed since it was read.

function actions(own, key, kv, value, changed) {
  const answer = h("span", { role: "status" });
  const write = async (operation) => {
    try {
      await ifUnchanged(key, kv, operation);
      changed();
    } catch (error) {
      answer.replaceChildren(complaint(error), button("Read it again", changed));
    }
  };
  const put = (bytes) => {
    const request = { key: base64Of(key), value: base64Of(bytes), lease: kv.lease };
    return write({ request_put: request });
  };
  const edit = button("Edit", () => own.replaceChildren(editor(value, changed, put)));
  const drop = () => write({ request_delete_range: { key: base64Of(key) } });
  const sure = button("Yes, delete this key", drop, { class: "danger", hidden: true });
  const remove = button("Delete", () => {
    sure.hidden = !sure.hidden;
    if (!sure.hidden) sure.focus();
  });
  return h("p", { class: "tools" }, edit, remove, sure, answer);
}

async function ifUnchanged(key, kv, operation) {
  const compare = [
    { key: base64Of(key), target: "MOD", result: "EQUAL", mod_revision: kv.mod_revision },
  ];
  const { succeeded } = await call("v3/kv/txn", { compare, success: [operation] });
  if (!succeeded) throw new Error("Nothing was written: the key has changed since it was read.");
}

/** Returns an editor. Text that a text field can hold is edited as text, other values as hex. */
function editor(value, cancelled, write) {
  const text = textOf(value);
  const isText = text !== undefined && !/[^\P{C}\n\t]/u.test(text);
  const name = isText ? "Value" : "Value as hex";
  const area = h("textarea", { "aria-label": name, rows: 16, spellcheck: "false" });
  area.value = isText ? text : hexOf(value).replace(/(.{32})/g, "$1\n");
  const problem = h("span", { class: "bad", role: "alert" });
  const save = () => {
    if (isText) return write(new TextEncoder().encode(area.value));
    const digits = area.value.replace(/\s+/g, "");
    if (digits.length % 2 || /[^0-9a-f]/i.test(digits)) {
      problem.textContent = "Hex has two digits for each byte, 0 to 9 and a to f.";
      return undefined;
    }
    return write(Uint8Array.from(digits.match(/../g) ?? [], (pair) => parseInt(pair, 16)));
  };
  const reason = "The value has bytes that a field for text cannot hold, so it is edited as hex.";
  const tools = [button("Write", save, { class: "main" }), button("Cancel", cancelled), problem];
  const hint = isText ? "" : h("p", { class: "quiet" }, reason);
  return h("div", {}, hint, area, h("p", { class: "tools" }, tools));
}

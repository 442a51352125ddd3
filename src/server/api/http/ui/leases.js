// Shows leases with their remaining time and their keys, and grants, renews and revokes them.

import { call, session, stream } from "./api.js";
import { openDialog, toast } from "./dialog.js";
import {
  button,
  card,
  count,
  duration,
  failure,
  field,
  h,
  keyList,
  keyName,
  keyToText,
  labeled,
  link,
  over,
  part,
  quantity,
  question,
  secondsField,
  shownText,
  table,
} from "./show.js";
import { leaseFromHex, leaseToHex, readKeys } from "./store.js";

const PAGE = 50;
const KEYS_SHOWN = 5;
const MORE_KEYS = 200;
/** Number of keys in which the page looks for leases if the user may not list them. */
const SCANNED_KEYS_MAX = 10_000;

export function leases(query) {
  const place = h("div", { class: "wide" });
  const id = field("lease", query.get("id") ?? "", { placeholder: "all leases" });
  let [countdowns, first] = [[], 0];
  const timer = setInterval(() => countdowns.forEach((update) => update()), 1000);
  const show = async (from = first) => {
    try {
      const page = await readPage(query.get("id"), from);
      [countdowns, first] = [[], page.from];
      place.replaceChildren(...drawPage(page, countdowns, show));
    } catch (error) {
      place.replaceChildren(failure(error, "leases"));
    }
  };
  const open = (hex) => {
    const before = location.hash;
    location.hash = hex ? `leases?id=${encodeURIComponent(hex)}` : "leases";
    if (location.hash === before) show();
  };
  const submit = () => open(id.value.trim());
  const form = question(submit, labeled("Lease ID", id), h("button", {}, "Show"));
  const tools = [
    button("Refresh", () => show(), { "aria-keyshortcuts": "r" }),
    (session.user || !session.hasUsers) &&
      button("Grant lease", () => grant(open), { class: "main", "aria-keyshortcuts": "n" }),
  ];
  show();
  return { element: card("Leases", tools, form, place), leave: () => clearInterval(timer) };
}

/** Returns the IDs of all leases. The server lists them only to users who may read all their keys;
 * other users get the leases of their own keys. */
async function listLeases() {
  try {
    return { ids: ((await call("v3/lease/leases")).leases ?? []).map(({ ID }) => ID) };
  } catch (error) {
    if (!/permission denied/.test(error.message)) throw error;
    const { kvs, total } = await readKeys(session.readable, { limit: SCANNED_KEYS_MAX });
    const scope = total > kvs.length ? `first ${count(kvs.length)} ` : "";
    const ids = [...new Set(kvs.flatMap(({ lease }) => lease ?? []))];
    return { ids, note: `Only the leases of your ${scope}keys are listed.` };
  }
}

async function readPage(hex, start) {
  const { ids, note } = hex ? { ids: [leaseFromHex(hex)] } : await listLeases();
  const from = start < ids.length ? start : 0;
  const read = (ID) =>
    call("v3/lease/timetolive", { ID, keys: true }).catch((error) => ({ ID, error }));
  const shown = await Promise.all(ids.slice(from, from + PAGE).map(read));
  return { from, all: ids.length, shown, note };
}

function drawPage({ from, all, shown, note = "" }, countdowns, show) {
  const turn = (text, to) => button(text, () => show(to), { disabled: to < 0 || to >= all });
  const text = `${part(from, from + shown.length, all, "lease")}. ${note}`;
  const turns = all > PAGE && [turn("Previous", from - PAGE), turn("Next", from + PAGE)];
  const bar = h(
    "p",
    { class: "bar", role: "status" },
    h("span", { class: "grow quiet" }, text),
    turns,
  );
  const rows = shown.map((lease) => row(lease, countdowns, () => show()));
  const columns = ["ID", "Time left", "TTL", "Keys", ">Actions"];
  return [bar, rows.length ? table("Leases", columns, rows, { class: "stacked" }) : ""];
}

function row({ ID, TTL = "0", grantedTTL = "0", keys = [], error }, countdowns, onChange) {
  const id = h("span", { class: "stored" }, leaseToHex(ID));
  if (error) return [id, over(shownText(error.message))];
  if (Number(TTL) < 0) return [id, over("expired, revoked or never granted")];
  const end = Date.now() + Number(TTL) * 1000;
  const [left, bar] = [h("span"), h("progress", { max: grantedTTL, "aria-hidden": "true" })];
  const update = () => {
    const seconds = Math.ceil((end - Date.now()) / 1000);
    left.textContent = seconds > 0 ? duration(seconds) : "expired, unless renewed";
    bar.value = Math.max(0, seconds);
  };
  update();
  countdowns.push(update);
  const actions = [
    button("Renew", () => renew(ID, onChange), { class: "small" }),
    button("Revoke", () => revoke(ID, onChange), { class: "small danger" }),
  ];
  return [id, h("span", {}, bar, " ", left), duration(Number(grantedTTL)), keyLinks(keys), actions];
}

function keyLinks(encoded) {
  if (!encoded.length) return h("span", { class: "quiet" }, "none");
  const rest = encoded.map((key) => atob(key)).sort();
  const list = h("ul", { class: "plain" });
  const more = button("", () => add(MORE_KEYS), { class: "small" });
  const add = (number) => {
    for (const key of rest.splice(0, number))
      list.append(h("li", {}, link(keyName(key), "keys", { key: keyToText(key) })));
    more.hidden = !rest.length;
    more.textContent = `${count(rest.length)} more`;
  };
  add(KEYS_SHOWN);
  return h("div", {}, list, more);
}

function grant(open) {
  const ttl = secondsField();
  const submit = async () => {
    const { ID } = await call("v3/lease/grant", { TTL: ttl.value });
    toast(`Lease ${leaseToHex(ID)} granted.`);
    open(leaseToHex(ID));
  };
  const hint = h("p", { class: "quiet" }, "To attach a key, open the key and select Lease.");
  const content = [labeled("TTL in seconds", ttl), hint];
  openDialog({ title: "Grant lease", content, action: "Grant", submit });
}

async function renew(ID, onChange) {
  const renewal = new AbortController();
  try {
    const { value } = await stream("v3/lease/keepalive", [{ ID }], renewal.signal).next();
    toast(value?.TTL > 0 ? "Lease renewed." : "The lease has expired.");
  } catch (error) {
    toast(error.message);
  }
  renewal.abort();
  onChange();
}

async function revoke(ID, onChange) {
  const preview = h("div");
  let shown = new Set();
  /** Shows the keys of the lease. Returns true if the previous preview lacked one of them. */
  const readPreview = async () => {
    const { keys = [] } = await call("v3/lease/timetolive", { ID, keys: true });
    const hasGrown = keys.some((key) => !shown.has(key));
    shown = new Set(keys);
    preview.replaceChildren(
      h("p", {}, `This deletes ${quantity(keys.length, "key")}.`),
      keys.length > 0 ? keyList(keys.slice(0, PAGE), keys.length) : "",
    );
    return hasGrown;
  };
  try {
    await readPreview();
  } catch (error) {
    return toast(error.message);
  }
  const submit = async () => {
    // A revocation has no conditions, so a key can still be attached between the two requests.
    if (await readPreview())
      throw new Error("Nothing was deleted: keys were attached after the preview. Check it again.");
    if (!preview.isConnected) return; // the user has canceled during the read
    await call("v3/lease/revoke", { ID });
    toast("Lease revoked.");
    onChange();
  };
  const title = `Revoke lease ${leaseToHex(ID)}`;
  openDialog({ title, content: preview, action: "Revoke", submit, isDangerous: true });
}

// Shows leases with their remaining time and their keys, one page at a time.

import { call, session } from "./api.js";
import {
  button,
  bytesOf,
  complaint,
  count,
  duration,
  field,
  h,
  part,
  question,
  shown,
  table,
  typedText,
} from "./show.js";

const PAGE = 50;
const KEYS_SHOWN = 5;

export function leases(query) {
  const place = h("div", { class: "wide" });
  const id = field("lease", query.get("id") ?? "", { size: 18, placeholder: "all" });
  const timers = [];
  let isLeft = false;
  const show = async (from = 0) => {
    timers.splice(0).forEach(clearInterval);
    try {
      const page = await read(id.value.trim().replace(/^0x/, ""), from);
      if (!isLeft) place.replaceChildren(...listed(page, from, timers, show));
    } catch (error) {
      const hint = error.needsLogin && !session.user && h("p", {}, "Log in to see leases.");
      place.replaceChildren(complaint(error), hint || "");
    }
  };
  const ask = () => {
    const before = location.hash;
    location.hash = id.value ? `leases?id=${encodeURIComponent(id.value.trim())}` : "leases";
    if (location.hash === before) show();
  };
  const form = question(ask, h("label", {}, "Lease ", id), h("button", { class: "main" }, "Show"));
  const leave = () => {
    isLeft = true;
    timers.splice(0).forEach(clearInterval);
  };
  show();
  return { element: h("div", {}, form, place), leave };
}

/** Returns the number of leases, and one page of them with their keys. With an ID, returns only
 * that lease. */
async function read(wanted, from) {
  if (wanted && !/^[0-9a-f]{1,16}$/i.test(wanted)) {
    throw new Error("The ID of a lease is hex, as etcdctl shows it.");
  }
  const ids = wanted
    ? [BigInt.asIntN(64, BigInt(`0x${wanted}`)).toString()]
    : ((await call("v3/lease/leases")).leases ?? []).map(({ ID }) => ID);
  const asked = ids.slice(from, from + PAGE);
  const ask = (ID) => call("v3/lease/timetolive", { ID, keys: true });
  return { all: ids.length, some: await Promise.all(asked.map(ask)) };
}

function listed({ all, some }, from, timers, show) {
  const turn = (text, to) => button(text, () => show(to), { disabled: to < 0 || to >= all });
  const told = h("span", { class: "grow" }, part(from, from + some.length, all, "lease"));
  const again = button("Read again", () => show(from));
  const turns = [turn("Previous", from - PAGE), turn("Next", from + PAGE)];
  const bar = h("p", { class: "bar", role: "status" }, told, again, turns);
  const rows = some.map((lease) => row(lease, timers));
  const columns = ["ID", ">Time left", ">Of", "Keys"];
  return [bar, rows.length ? table("Leases", columns, rows, { class: "last" }) : ""];
}

function row({ ID, TTL = "0", grantedTTL = "0", keys = [] }, timers) {
  const id = BigInt.asUintN(64, BigInt(ID)).toString(16);
  if (Number(TTL) < 0) return [id, "ended", "", ""];
  const end = Date.now() + Number(TTL) * 1000;
  const left = h("span");
  const tick = () => {
    const seconds = Math.ceil((end - Date.now()) / 1000);
    left.textContent = seconds > 0 ? duration(seconds) : "over, unless renewed";
  };
  tick();
  timers.push(setInterval(tick, 1000));
  const link = (key) =>
    h(
      "li",
      {},
      h("a", { href: `#keys?${new URLSearchParams({ key: typedText(key) })}` }, shown(key)),
    );
  const list = h(
    "ul",
    { class: "plain" },
    keys.slice(0, KEYS_SHOWN).map((key) => link(bytesOf(key))),
  );
  const rest = keys.slice(KEYS_SHOWN);
  const more = h(
    "button",
    {
      type: "button",
      onclick: () => {
        list.append(...rest.splice(0, 200).map((key) => link(bytesOf(key))));
        more.hidden = !rest.length;
      },
    },
    `${count(rest.length)} more`,
  );
  return [
    id,
    left,
    duration(Number(grantedTTL)),
    keys.length ? [list, rest.length ? more : ""] : h("span", { class: "quiet" }, "none"),
  ];
}

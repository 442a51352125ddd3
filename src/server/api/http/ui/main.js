// Selects the view, and manages the login dialog and the keyboard shortcuts.

import { logIn, logOut, onSession, session } from "./api.js";
import { closeDialogs, openDialog } from "./dialog.js";
import { discardDrafts } from "./editor.js";
import { alarms, begin, cluster, isConnected, onFigures, total } from "./figures.js";
import { keys } from "./keys.js";
import { leases } from "./leases.js";
import { maintenance } from "./maintenance.js";
import { members } from "./members.js";
import { overview } from "./overview.js";
import { button, complaint, h, quantity, shownText, table } from "./show.js";
import { users } from "./users.js";
import { watches } from "./watches.js";

const VIEWS = { overview, keys, watches, leases, members, users, maintenance };
const SHORTCUTS = [
  ["1 to 7", "Open a view"],
  ["/", "Search keys and values"],
  ["p", "Enter a prefix"],
  ["t", "Go to the tree or list; then arrow keys, Home, End and Enter"],
  ["n", "Create a key, lease, member or user"],
  ["r", "Refresh"],
  ["e, c, m, d", "Edit, copy, rename or delete the open key"],
  ["Ctrl+Enter", "Save"],
  ["Esc", "Close the dialog or the key"],
];
/** Time without user input until logout. Without it, the periodic requests of the page would keep
 * the token valid. */
const IDLE_MS = 15 * 60_000;

const place = (id) => document.getElementById(id);
const content = place("content");
let view, name, query;

function show() {
  const [wanted, parameters = ""] = location.hash.slice(1).split(/\?(.*)/s);
  const next = Object.hasOwn(VIEWS, wanted) ? wanted : "overview";
  const isSame = next === name;
  name = next;
  query = new URLSearchParams(parameters);
  if (isSame && view.change?.(query)) return;
  closeDialogs();
  view?.leave();
  view = VIEWS[name](query);
  content.replaceChildren(view.element);
  for (const link of document.querySelectorAll("nav a")) {
    if (link.hash === `#${name}`) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  document.title = `${name === "overview" ? "" : `${name} · `}fated`;
}

const reason = "Authentication is disabled, so every client may read and change everything.";
const open = h(
  "a",
  { class: "badge changed", href: "#users", title: reason, hidden: true },
  "no authentication",
);

function showSession() {
  const enter = () => button("Log in", () => place("login").showModal(), { class: "main" });
  const leave = () => {
    discardDrafts();
    logOut();
  };
  const known = () => [shownText(session.user), " ", button("Log out", leave)];
  const parts = session.user ? known() : [session.hasUsers ? enter() : open];
  place("session").replaceChildren(...parts);
  place("notice").hidden = !session.ended;
  place("notice").textContent = session.ended;
}

place("login").addEventListener("submit", async (event) => {
  event.preventDefault();
  const [user, password] = [place("login-name"), place("login-password")];
  const error = place("login-error");
  const given = password.value;
  password.value = "";
  error.replaceChildren();
  try {
    await logIn(user.value, given);
    place("login").close();
  } catch (refusal) {
    error.replaceChildren(complaint(refusal));
    password.focus();
  }
});
place("login-cancel").addEventListener("click", () => place("login").close());
place("login").addEventListener("close", () => (place("login-password").value = ""));

let idle;
const attended = () => {
  clearTimeout(idle);
  idle = setTimeout(
    () => session.user && logOut("You were logged out, because the page was idle for 15 minutes."),
    IDLE_MS,
  );
};
// `scroll` also fires without input, when a watch adds rows.
for (const event of ["pointerdown", "keydown", "wheel"])
  addEventListener(event, attended, { passive: true, capture: true });
attended();

onSession(() => {
  showSession();
  name = undefined;
  show();
});
onFigures(() => {
  open.hidden = !cluster.hasAuthStatus;
  const [text, isGood] = clusterState();
  place("state").textContent = text;
  place("state").className = isGood ? "up" : "down";
  const version = cluster.members.get(cluster.here)?.version;
  place("version").replaceChildren(version ? shownText(version) : "");
});

/** Returns a summary of the cluster's state, which all views show, and whether it is good. */
function clusterState() {
  const all = [...cluster.members.values()];
  const read = all.filter(({ latest }) => latest);
  if (!cluster.reachable) return ["no response", false];
  if (!read.some(({ latest }) => total(latest, "etcd_server_has_leader")))
    return ["no leader", false];
  if (alarms().length) return [quantity(alarms().length, "alarm"), false];
  const healthy = read.filter(({ health }) => health?.health === "true").length;
  const isWell = cluster.members.get(cluster.here)?.health?.health === "true";
  const health = isWell ? "healthy" : "not healthy";
  if (cluster.isBehindProxy) return [`behind a proxy, ${health}`, isWell];
  if (cluster.refusal) return [`this member is ${health}`, isWell];
  if (healthy === all.length) return [`${quantity(healthy, "member")}, healthy`, true];
  // The browser may be unable to reach working members, for example because of their certificates.
  const connected = all.filter((member) => !member.latest && isConnected(member)).length;
  if (healthy + connected === all.length) return [`${all.length} members, connected`, true];
  return [`${healthy} of ${all.length} members known to be healthy`, false];
}

place("help").addEventListener("click", () => {
  const rows = SHORTCUTS.map(([key, effect]) => [h("kbd", {}, key), effect]);
  openDialog({ title: "Keyboard shortcuts", content: table("Shortcuts", ["Key", "Action"], rows) });
});
document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault(); // the fragment selects the view
  content.focus();
});

// The second click of a double click may hit a button that the first one has just revealed, such as
// a confirmation. The user has not read its warning then.
const ignoreSecondClick = (event) => {
  if (event.detail < 2 || !event.target.closest("button.main, button.danger")) return;
  event.preventDefault();
  event.stopPropagation();
};
addEventListener("click", ignoreSecondClick, { capture: true });

// A shortcut activates the visible control that has it in `aria-keyshortcuts`.
addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || document.querySelector("dialog[open]"))
    return;
  if (event.target.matches("input, textarea, select")) {
    if (event.key === "Escape") content.focus();
    return;
  }
  if (event.key === "t") return view.panel?.focus();
  const control = [...document.querySelectorAll("[aria-keyshortcuts]")].find(
    (one) => one.getAttribute("aria-keyshortcuts") === event.key && one.offsetParent,
  );
  if (!control) return;
  event.preventDefault();
  control.focus();
  if (control.matches("input")) control.select();
  else control.click();
});

addEventListener("hashchange", show);
showSession();
show();
begin();

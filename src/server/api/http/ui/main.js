// Selects the view and manages the login dialog.

import { logIn, logOut, onSession, session } from "./api.js";
import { begin, cluster, onFigures, total } from "./figures.js";
import { keys } from "./keys.js";
import { leases } from "./leases.js";
import { overview } from "./overview.js";
import { button, complaint, h, shownText } from "./show.js";
import { watches } from "./watches.js";

const VIEWS = { overview, keys, watches, leases };
/** Time without user input until logout. Without it, the periodic requests of the page would keep
 * the token valid. */
const IDLE_MS = 15 * 60_000;

const place = (id) => document.getElementById(id);
const content = place("content");
let view, name, query, hadUsers;

function show() {
  const [wanted, parameters = ""] = location.hash.slice(1).split(/\?(.*)/s);
  const next = Object.hasOwn(VIEWS, wanted) ? wanted : "overview";
  const isSame = next === name;
  name = next;
  query = new URLSearchParams(parameters);
  if (isSame && view.change?.(query)) return;
  view?.leave();
  view = VIEWS[name](query);
  content.replaceChildren(view.element);
  for (const link of document.querySelectorAll("nav a")) {
    if (link.hash === `#${name}`) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  document.title = `${name === "overview" ? "" : `${name} · `}fated`;
}

function showSession() {
  hadUsers = session.hasUsers;
  const reason = "Changes need a user who may make them, and this cluster has no users.";
  const readOnly = h("span", { class: "quiet", title: reason }, "read only");
  const enter = () => button("Log in", () => place("login").showModal());
  const known = () => [shownText(session.user), " ", button("Log out", () => logOut())];
  const parts = session.user ? known() : [session.hasUsers ? enter() : readOnly];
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

let idle;
const attended = () => {
  clearTimeout(idle);
  idle = setTimeout(
    () =>
      session.user && logOut("You were logged out, because nobody used this page for 15 minutes."),
    IDLE_MS,
  );
};
for (const event of ["pointerdown", "keydown", "scroll"])
  addEventListener(event, attended, { passive: true, capture: true });
attended();

onSession(() => {
  showSession();
  view.leave();
  name = undefined;
  show();
});
onFigures(() => {
  place("state").textContent = inWords();
  // Authentication may have been enabled or disabled since the last reading.
  if (session.hasUsers !== hadUsers) showSession();
});

/** Returns a summary of the cluster's state, which all views show. */
function inWords() {
  const members = [...cluster.members.values()];
  const read = members.filter(({ latest }) => latest);
  if (!cluster.reachable) return "no answer";
  if (!read.some(({ latest }) => total(latest, "etcd_server_has_leader"))) return "no leader";
  const well = read.filter(({ health }) => health?.health === "true").length;
  if (cluster.isBehindProxy)
    return well ? "behind a proxy, healthy" : "behind a proxy, not healthy";
  if (cluster.refusal) return well ? "this member is healthy" : "this member is not healthy";
  return well === members.length
    ? `${well === 1 ? "one member" : `${well} members`}, healthy`
    : `${well} of ${members.length} members known to be healthy`;
}

addEventListener("hashchange", show);
showSession();
show();
begin();

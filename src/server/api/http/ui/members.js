// Lists the members, and adds, promotes and removes them or moves the leadership.

import { call, session } from "./api.js";
import { openDialog, toast, typedConfirmation } from "./dialog.js";
import { cluster, isConnected, leaderId, onFigures, refreshMembers } from "./figures.js";
import { nameOf, ordered, versionOf } from "./overview.js";
import {
  button,
  card,
  checkbox,
  failure,
  field,
  h,
  labeled,
  quantity,
  shownText,
  table,
} from "./show.js";

const toDecimal = (id) => BigInt(`0x${id}`).toString();

export function members() {
  const place = h("div", { class: "wide" });
  let drawn;
  const leave = onFigures(() => {
    const listed = ordered().filter(({ peerURLs }) => peerURLs);
    const rows = listed.map(row);
    const content = cluster.refusal
      ? failure(cluster.refusal, "the members")
      : h("div", {}, summary(listed), table("Membership", COLUMNS, rows, { class: "stacked" }));
    // Replacing an unchanged table would take the focus from its buttons.
    if (content.textContent !== drawn) place.replaceChildren(content);
    drawn = content.textContent;
  });
  refreshMembers();
  const properties = { class: "main", "aria-keyshortcuts": "n" };
  const tools = session.isAdmin && button("Add member", add, properties);
  return { element: card("Members", tools, place), leave };
}

const COLUMNS = [
  "Member",
  "ID",
  "Role",
  "State",
  "Version",
  "Peer URLs",
  "Client URLs",
  ">Actions",
];

function summary(listed) {
  if (cluster.isBehindProxy)
    return h("p", { class: "note" }, "A proxy lists no members. Open the page of a member.");
  const voters = listed.filter(({ isLearner }) => !isLearner).length;
  if (!voters) return undefined;
  const quorum = Math.floor(voters / 2) + 1;
  const tolerated = quantity(voters - quorum, "failure");
  const text = `The quorum is ${quorum}, so the cluster tolerates ${tolerated}.`;
  return h("p", { class: "quiet" }, `${quantity(voters, "voter")}. ${text}`);
}

function row(member) {
  const { id, isLearner, peerURLs, urls } = member;
  const role = id === leaderId() ? "leader" : isLearner ? "learner" : "follower";
  const lines = (texts) =>
    h(
      "div",
      {},
      texts.map((text) => h("div", {}, shownText(text))),
    );
  const action = (text, run, kind = "") =>
    button(text, () => run(member), { class: `small ${kind}` });
  const actions = session.isAdmin && [
    role === "learner" && action("Promote", promote),
    role === "follower" && action("Make leader", moveLeader),
    action("Remove", remove, "danger"),
  ];
  const name = h("b", {}, member.name ? shownText(member.name) : "unnamed");
  const hex = h("span", { class: "stored" }, id);
  return [
    name,
    hex,
    role,
    stateOf(member),
    versionOf(member),
    lines(peerURLs),
    lines(urls),
    actions,
  ];
}

function stateOf(member) {
  const badge = (kind, text) => h("span", { class: `badge ${kind}` }, text);
  if (member.id === cluster.here) return badge("good", "serves this page");
  if (isConnected(member)) return badge("good", "connected");
  return member.name ? badge("deleted", "not connected") : badge("changed", "not started");
}

/** Opens a dialog whose `run` changes the cluster, and reads the members again afterwards. */
function change({ run, done, ...dialog }) {
  const submit = async () => {
    await run();
    toast(done);
    refreshMembers();
  };
  openDialog({ ...dialog, submit });
}

function add() {
  const name = field(undefined, "", {
    required: true,
    pattern: "[\\w.\\-]+",
    title: "Letters, digits, dots, hyphens and underscores",
  });
  const urls = field(undefined, "", { required: true });
  const learner = checkbox("Add as a learner, which does not vote until you promote it", true);
  const run = async () => {
    if (ordered().some((member) => member.name === name.value))
      throw new Error(`A member named ${name.value} exists. Choose another name.`);
    const peerURLs = urls.value.split(/[\s,]+/).filter(Boolean);
    const request = { peerURLs, isLearner: learner.input.checked };
    showStartFlags(name.value, await call("v3/cluster/member/add", request));
  };
  const hint = "A voter counts towards the quorum at once, even before it has started.";
  const content = [
    labeled("Name", name),
    labeled("Peer URLs, separated by commas", urls),
    learner.element,
    h("p", { class: "quiet" }, hint),
  ];
  change({ title: "Add member", content, action: "Add", run, done: "Member added." });
}

function showStartFlags(name, { member, members: all }) {
  const quoted = (text) =>
    /^[\w.,:/=-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;
  const peers = all.flatMap((one) => {
    const own = one.ID === member.ID ? name : (one.name ?? BigInt(one.ID).toString(16));
    return one.peerURLs.map((url) => `${own}=${url}`);
  });
  const flags = [
    `--name=${name}`,
    `--initial-advertise-peer-urls=${quoted(member.peerURLs.join(","))}`,
    `--initial-cluster=${quoted(peers.join(","))}`,
    "--initial-cluster-state=existing",
  ];
  const text =
    "Start it with an empty data directory, its listen URLs and TLS files, and these flags:";
  const content = [h("p", {}, text), h("pre", { tabindex: "0" }, shownText(flags.join(" ")))];
  openDialog({ title: `Start ${name}`, content });
}

function promote(member) {
  change({
    title: ["Promote ", shownText(nameOf(member))],
    content: h("p", {}, "The learner becomes a voter. It must have caught up with the leader."),
    action: "Promote",
    run: () => call("v3/cluster/member/promote", { ID: toDecimal(member.id) }),
    done: "Member promoted.",
  });
}

function remove(member) {
  const name = nameOf(member);
  const confirmation = typedConfirmation(["Type ", shownText(name), " to confirm"]);
  const run = () => {
    confirmation.check(name);
    return call("v3/cluster/member/remove", { ID: toDecimal(member.id) });
  };
  const content = [
    h("p", {}, "The member stops, and can join again only with an empty data directory."),
    member.id === cluster.here && h("p", { class: "warning" }, "This member serves this page."),
    confirmation.element,
  ];
  const title = ["Remove ", shownText(name)];
  change({ title, content, action: "Remove", run, done: "Member removed.", isDangerous: true });
}

/** Only the leader accepts the request. The page sends no token to other members, so a user who is
 * logged in at a follower gets a link to the page of the leader. */
function moveLeader(member) {
  const title = ["Make ", shownText(nameOf(member)), " the leader"];
  const leader = cluster.members.get(leaderId());
  if (!leader) return toast("The cluster has no leader.");
  const isHere = leader.id === cluster.here;
  const at = (url, path) => `${url.replace(/\/+$/, "")}/${path}`;
  if (!isHere && (session.hasUsers || !leader.url)) {
    const links = (leader.url ? [leader.url] : leader.urls)
      .filter((url) => /^https?:/.test(url))
      .map((url) => h("p", {}, h("a", { href: at(url, "ui#members") }, shownText(at(url, "ui")))));
    const text = "Only the leader accepts this request. Open its page, or run the command there:";
    const command = h("pre", {}, `fatedctl move-leader ${member.id}`);
    return openDialog({ title, content: [h("p", {}, text), links, command] });
  }
  const path = "v3/maintenance/transfer-leadership";
  change({
    title,
    content: h("p", {}, "Writes pause briefly while the leadership moves."),
    action: "Move leadership",
    run: () => call(isHere ? path : at(leader.url, path), { targetID: toDecimal(member.id) }),
    done: "Leadership moved.",
  });
}

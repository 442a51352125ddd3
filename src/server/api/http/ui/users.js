// Manages users, roles and their permissions, and enables or disables authentication.

import { call, logOut, session, setHasUsers } from "./api.js";
import { openDialog, toast, typedConfirmation } from "./dialog.js";
import { UNLIMITED, endOf, fromWire, prefixRange, toWire } from "./ranges.js";
import {
  button,
  card,
  checkbox,
  choice,
  failure,
  field,
  h,
  keyFromText,
  keyName,
  labeled,
  shownText,
  table,
} from "./show.js";

const ROOT = "root";
const ACCESS = { READWRITE: "read and write", READ: "read", WRITE: "write" };
/** Number of concurrent requests for the details of users and roles. */
const READS_MAX = 32;

const auth = (path, body) => call(`v3/auth/${path}`, body);

export const users = () => new UsersView();

async function readEach(names, read) {
  const results = [];
  for (let at = 0; at < names.length; at += READS_MAX)
    results.push(...(await Promise.all(names.slice(at, at + READS_MAX).map(read))));
  return results;
}

class UsersView {
  element = h("div");

  constructor() {
    if (session.isAdmin) this.#load();
    else this.element.append(ownPermissions());
  }

  leave() {}

  async #load() {
    try {
      const [{ users = [] }, { roles = [] }] = await Promise.all([
        auth("user/list"),
        auth("role/list"),
      ]);
      this.users = await readEach(users, async (name) => ({
        name,
        roles: (await auth("user/get", { name })).roles ?? [],
      }));
      this.roles = await readEach(roles, async (name) => ({
        name,
        permissions: (await auth("role/get", { role: name })).perm ?? [],
      }));
      this.element.replaceChildren(this.#stateCard(), this.#usersCard(), this.#rolesCard());
    } catch (error) {
      this.element.replaceChildren(card("Users", [], failure(error, "users")));
    }
  }

  /** Opens a dialog. Reads the users again after `run`, which may have succeeded in part. */
  #change(title, content, action, run, isDangerous = false) {
    const submit = async () => {
      try {
        await run();
        toast(`${title}: done.`);
      } finally {
        if (this.element.isConnected) await this.#load();
      }
    };
    openDialog({ title, content, action, submit, isDangerous });
  }

  #stateCard() {
    if (session.hasUsers) {
      const disable = button("Disable authentication", () => this.#disable(), { class: "danger" });
      return card("Authentication", disable, h("p", {}, "Enabled. Clients must log in."));
    }
    const isReady = this.users.some(({ name, roles }) => name === ROOT && roles.includes(ROOT));
    const enable = button("Enable authentication", () => this.#enable(), { disabled: !isReady });
    const text = "Disabled. Every client may read and change everything.";
    const hint = !isReady && " To enable it, add the user root with the role root.";
    return card("Authentication", enable, h("p", {}, text, hint));
  }

  #enable() {
    const confirmation = typedConfirmation("Type enable to confirm");
    const text = "Clients without a login lose access at once. You need the password of root.";
    this.#change(
      "Enable authentication",
      [h("p", {}, text), confirmation.element],
      "Enable",
      async () => {
        confirmation.check("enable");
        await auth("enable");
        setHasUsers(true);
      },
    );
  }

  #disable() {
    const confirmation = typedConfirmation("Type disable to confirm");
    const content = [
      h("p", {}, "Every client gets full access. Users and roles are kept."),
      confirmation.element,
    ];
    const run = async () => {
      confirmation.check("disable");
      await auth("disable");
      setHasUsers(false);
    };
    this.#change("Disable authentication", content, "Disable", run, true);
  }

  #usersCard() {
    const rows = this.users.map((user) => [
      h("b", {}, shownText(user.name)),
      h(
        "span",
        {},
        user.roles.map((role) => [h("span", { class: "badge" }, shownText(role)), " "]),
      ),
      [
        button("Roles", () => this.#editRoles(user), { class: "small" }),
        button("Password", () => this.#changePassword(user), { class: "small" }),
        button("Delete", () => this.#delete("user", { name: user.name }), {
          class: "small danger",
        }),
      ],
    ]);
    const add = button("Add user", () => this.#addUser(), {
      class: "main",
      "aria-keyshortcuts": "n",
    });
    return card("Users", add, listOrNone("Users", ["User", "Roles", ">Actions"], rows));
  }

  /** Returns a checkbox for each role, and a function that grants and revokes the changed ones. */
  #roleBoxes(granted) {
    const current = new Set(granted);
    const names = [...new Set([ROOT, ...this.roles.map(({ name }) => name)])];
    const boxes = names.map((role) => ({ role, ...checkbox(shownText(role), current.has(role)) }));
    const apply = async (user) => {
      // A change may end a login with a signed token, so revocations come first.
      const pending = boxes.filter(({ role, input }) => input.checked !== current.has(role));
      pending.sort((one, other) => one.input.checked - other.input.checked);
      try {
        for (; pending.length; pending.shift()) {
          const [{ role, input }] = pending;
          if (input.checked) await auth("user/grant", { user, role });
          else await auth("user/revoke", { name: user, role });
          current[input.checked ? "add" : "delete"](role);
        }
      } catch (error) {
        const step = ({ role, input }) => `${input.checked ? "grant" : "revoke"} ${role}`;
        const steps = pending.map(step).join(", ");
        if (session.ended) logOut(`${session.ended} Not applied to ${user}: ${steps}.`);
        throw error;
      }
    };
    const legend = h("legend", {}, "Roles");
    return {
      element: h(
        "fieldset",
        {},
        legend,
        boxes.map(({ element }) => element),
      ),
      apply,
    };
  }

  #addUser() {
    const name = field(undefined, "", { required: true });
    const [password, roles] = [passwordFields(), this.#roleBoxes([])];
    const certificate = checkbox("No password: the user has a client certificate");
    certificate.input.addEventListener("change", () => password.disable(certificate.input.checked));
    const content = [labeled("Name", name), password.elements, certificate.element, roles.element];
    this.#change("Add user", content, "Add", async () => {
      const secret = certificate.input.checked
        ? { options: { no_password: true } }
        : { password: password.read() };
      await auth("user/add", { name: name.value, ...secret });
      await roles.apply(name.value);
    });
  }

  #editRoles({ name, roles }) {
    const boxes = this.#roleBoxes(roles);
    const content = [h("p", {}, shownText(name)), boxes.element];
    this.#change("Change roles", content, "Apply", () => boxes.apply(name));
  }

  #changePassword({ name }) {
    const password = passwordFields();
    const limit = " end. A user that was added without a password still cannot log in with one.";
    const content = [h("p", {}, "All logins of ", shownText(name), limit), password.elements];
    const run = () => auth("user/changepw", { name, password: password.read() });
    this.#change("Change password", content, "Change", run);
  }

  #delete(kind, request) {
    const effect = kind === "user" ? " can no longer log in." : " is revoked from all its users.";
    const content = h("p", {}, shownText(request.name ?? request.role), effect);
    this.#change(`Delete ${kind}`, content, "Delete", () => auth(`${kind}/delete`, request), true);
  }

  #rolesCard() {
    const rows = this.roles.map(({ name, permissions }) => {
      const item = (permission) => {
        const revoke = button("Revoke", () => this.#revoke(name, permission), { class: "small" });
        return h("li", {}, describePermission(permission), " ", name !== ROOT && revoke);
      };
      const actions = [
        name !== ROOT && button("Grant", () => this.#grant(name), { class: "small" }),
        button("Delete", () => this.#delete("role", { role: name }), { class: "small danger" }),
      ];
      return [
        h("b", {}, shownText(name)),
        h("ul", { class: "plain spaced" }, permissions.map(item)),
        actions,
      ];
    });
    const add = button("Add role", () => {
      const name = field(undefined, "", { required: true });
      this.#change("Add role", labeled("Name", name), "Add", () =>
        auth("role/add", { name: name.value }),
      );
    });
    return card("Roles", add, listOrNone("Roles", ["Role", "Permissions", ">Actions"], rows));
  }

  #grant(name) {
    const access = choice(ACCESS);
    const scope = choice({
      prefix: "Keys with a prefix",
      key: "One key",
      range: "A range of keys",
      all: "All keys",
    });
    const [start, end] = [0, 1].map(() => field(undefined, "", { required: true }));
    const labels = [labeled("Key or prefix", start), labeled("End of the range, exclusive", end)];
    const update = () => {
      labels[0].hidden = start.disabled = scope.value === "all";
      labels[1].hidden = end.disabled = scope.value !== "range";
    };
    scope.addEventListener("change", update);
    update();
    const content = [
      h("p", {}, shownText(name)),
      labeled("Access", access),
      labeled("Scope", scope),
      labels,
    ];
    this.#change("Grant permission", content, "Grant", () => {
      const key = keyFromText(start.value);
      const range = {
        prefix: toWire(prefixRange(key)),
        key: { key: btoa(key) },
        range: toWire([key, keyFromText(end.value)]),
        all: toWire(prefixRange("")),
      }[scope.value];
      return auth("role/grant", { name, perm: { permType: access.value, ...range } });
    });
  }

  #revoke(role, permission) {
    const content = h("p", {}, shownText(role), " loses: ", describePermission(permission));
    const run = () =>
      auth("role/revoke", { role, key: permission.key, range_end: permission.range_end });
    this.#change("Revoke permission", content, "Revoke", run, true);
  }
}

const listOrNone = (caption, columns, rows) =>
  rows.length
    ? table(caption, columns, rows, { class: "stacked" })
    : h("p", { class: "quiet" }, "None.");

function passwordFields() {
  const properties = { type: "password", autocomplete: "new-password", required: true };
  const inputs = [0, 1].map(() => field(undefined, "", properties));
  return {
    elements: [labeled("Password", inputs[0]), labeled("Repeat the password", inputs[1])],
    disable: (isDisabled) => inputs.forEach((input) => (input.disabled = isDisabled)),
    read() {
      if (inputs[0].value !== inputs[1].value) throw new Error("The two passwords differ.");
      return inputs[0].value;
    },
  };
}

function describeRange([from, to]) {
  if (to === UNLIMITED) return from ? ["keys from ", keyName(from), " on"] : ["all keys"];
  if (to === `${from}\0`) return ["key ", keyName(from)];
  if (to === endOf(from)) return ["prefix ", keyName(from)];
  return ["keys from ", keyName(from), " up to ", keyName(to)];
}

function describePermission(permission) {
  const access = h("span", { class: "badge" }, ACCESS[permission.permType ?? "READ"]);
  return h("span", {}, access, " ", describeRange(fromWire(permission)));
}

function ownPermissions() {
  const hint = h("p", { class: "note" }, "Log in with the role root to manage users and roles.");
  if (!session.user) return card("Users", [], hint);
  const list = (title, ranges) => [
    h("h3", {}, title),
    h(
      "ul",
      { class: "plain" },
      ranges.map((range) => h("li", {}, describeRange(range))),
    ),
    !ranges.length && h("p", { class: "quiet" }, "No keys."),
  ];
  return card(
    "Your permissions",
    [],
    hint,
    list("Read", session.readable),
    list("Write", session.writable),
  );
}

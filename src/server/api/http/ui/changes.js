// Dialogs that create, copy, rename, delete and revert keys. Each change is one transaction, which
// fails if the keys differ from those that the dialog has shown.

import { call } from "./api.js";
import { openDialog, toast, typedConfirmation } from "./dialog.js";
import { differences } from "./diff.js";
import { ValueField, leaseWarning } from "./editor.js";
import { keyRange, prefixRange } from "./ranges.js";
import {
  base64Of,
  bytesOf,
  checkbox,
  choice,
  count,
  field,
  h,
  keyFromText,
  keyList,
  keyName,
  keyToText,
  labeled,
  quantity,
  secondsField,
} from "./show.js";
import {
  commit,
  editableRanges,
  leaseFromHex,
  leaseToHex,
  noneCreated,
  noneWritten,
  put,
  readKey,
  readKeys,
  remove,
  unchanged,
} from "./store.js";

const PREVIEW_KEYS = 50;
/** Maximum number of keys to copy or rename. With its conditions, the transaction stays within the
 * default of `--max-txn-ops`. */
const TRANSFER_KEYS_MAX = 120;
const CHANGED = "Nothing was written: the key has changed since it was read. Refresh and repeat.";

/** Returns the fields that select no lease, a new one or an existing one. */
function leaseFields(current) {
  const kind = choice({ none: "No lease", new: "New lease", existing: "Existing lease" });
  const inputs = {
    new: secondsField(),
    existing: field(undefined, current ? leaseToHex(current) : "", { required: true }),
  };
  const labels = {
    new: labeled("TTL in seconds", inputs.new, "grow"),
    existing: labeled("Lease ID", inputs.existing, "grow"),
  };
  const update = () => {
    for (const name in inputs) labels[name].hidden = inputs[name].disabled = kind.value !== name;
  };
  kind.value = current ? "existing" : "none";
  kind.addEventListener("change", update);
  update();
  /** Calls `write` with the lease. Revokes a new lease again if `write` fails. */
  const use = async (write) => {
    if (kind.value === "none") return write(undefined);
    if (kind.value === "existing") return write(leaseFromHex(inputs.existing.value));
    const { ID } = await call("v3/lease/grant", { TTL: inputs.new.value });
    try {
      if (!kind.isConnected) throw new Error("Canceled. Nothing was written.");
      return await write(ID);
    } catch (error) {
      // After an error of the connection or a timeout, the key may have been written.
      if (error.constructor === Error) await call("v3/lease/revoke", { ID }).catch(() => {});
      throw error;
    }
  };
  return {
    element: h("div", { class: "bar" }, labeled("Expiry", kind), Object.values(labels)),
    use,
  };
}

function keyField(key) {
  const input = field(undefined, keyToText(key), { required: true });
  input.setSelectionRange(input.value.length, input.value.length);
  return input;
}

async function commitOrThrow(compare, success, message = CHANGED) {
  if (!(await commit(compare, success))) throw new Error(message);
}

export function createKey(prefix, onChange) {
  const [name, value, lease] = [keyField(prefix), new ValueField(new Uint8Array()), leaseFields()];
  value.area.rows = 8;
  const submit = async () => {
    const [key, encoded] = [keyFromText(name.value), base64Of(value.bytes())];
    const exists = `The key ${name.value} exists. Choose another name, or edit that key.`;
    await lease.use((id) => commitOrThrow([unchanged(key)], [put(key, encoded, id)], exists));
    toast("Key created.");
    onChange(key);
  };
  const content = [labeled("Key", name), value.element, lease.element];
  openDialog({ title: "New key", content, action: "Create", submit });
}

export function attachLease(key, kv, onChange) {
  const lease = leaseFields(kv.lease);
  const submit = async () => {
    await lease.use((id) => commitOrThrow([unchanged(key, kv)], [put(key, kv.value, id)]));
    toast("Lease changed.");
    onChange(key);
  };
  const text = h("p", {}, keyName(key), " is deleted when its lease expires or is revoked.");
  openDialog({
    title: "Lease of the key",
    content: [text, lease.element],
    action: "Apply",
    submit,
  });
}

/** Copies or renames a key, or all keys with a prefix. The new keys keep their leases. A write to
 * the source after the revision `shownAt` requires a second confirmation. */
export function transfer({ source, shownAt, isPrefix = false, isRename, onChange }) {
  const action = isRename ? "Rename" : "Copy";
  const rangeOf = isPrefix ? prefixRange : keyRange;
  const name = keyField(source);
  const overwrite = checkbox("Overwrite");
  const conflicts = h("div");
  /** The existing keys at the target, as the dialog shows them. */
  let shown;
  name.addEventListener("input", () => {
    shown = undefined;
    conflicts.replaceChildren();
  });
  let isChangeReported = !shownAt;
  const readSource = async () => {
    const page = await readKeys([rangeOf(source)], { limit: TRANSFER_KEYS_MAX, values: true });
    if (page.total <= TRANSFER_KEYS_MAX) return page;
    throw new Error(
      `${keyToText(source)} has ${count(page.total)} keys, but one transaction holds at most ` +
        `${TRANSFER_KEYS_MAX}. Select a smaller folder.`,
    );
  };
  const submit = async () => {
    const target = keyFromText(name.value);
    if (target === source) throw new Error("The new name equals the old one.");
    if (isPrefix && (target.startsWith(source) || source.startsWith(target)))
      throw new Error("One prefix contains the other. Choose a prefix outside of this folder.");
    const { kvs, revision } = await readSource();
    if (!kvs.length) throw new Error(`${keyToText(source)} no longer exists.`);
    if (!isChangeReported && kvs.some((kv) => BigInt(kv.mod_revision) > BigInt(shownAt))) {
      isChangeReported = true;
      throw new Error(
        `Nothing was written: ${keyToText(source)} has changed since it was shown. Confirm again ` +
          "to use its current state.",
      );
    }
    const moves = kvs.map((kv) => [target + atob(kv.key).slice(source.length), kv]);
    const present = await Promise.all(moves.map(([key]) => readKey(key, revision, true)));
    const existing = present.map(([kv]) => kv).filter(Boolean);
    const state = JSON.stringify(existing);
    if (existing.length && !(overwrite.input.checked && shown === state)) {
      [shown, overwrite.input.checked] = [state, false];
      const text = `Nothing was written: this would overwrite ${quantity(existing.length, "key")}.`;
      const warning = h("p", { class: "warning", role: "alert" }, text);
      conflicts.replaceChildren(
        warning,
        keyList(existing.map(({ key }) => key)),
        overwrite.element,
      );
      return false;
    }
    const compare = kvs.map((kv) => unchanged(atob(kv.key), kv));
    compare.push(noneCreated(rangeOf(source), revision), noneWritten(rangeOf(target), revision));
    const success = moves.map(([key, kv]) => put(key, kv.value, kv.lease));
    if (isRename) success.push(remove(rangeOf(source)));
    if (!name.isConnected) return false; // the user has canceled during the reads
    await commitOrThrow(compare, success, "Nothing was written: a key has just changed. Repeat.");
    toast(`${isRename ? "Renamed" : "Copied"} ${quantity(kvs.length, "key")}.`);
    onChange(target);
  };
  const label = labeled(isPrefix ? "New prefix" : "New key", name);
  const content = [h("p", {}, keyName(source)), label, conflicts];
  openDialog({ title: `${action} ${isPrefix ? "folder" : "key"}`, content, action, submit });
}

export function deleteKey(key, kv, onChange) {
  const submit = async () => {
    await commitOrThrow([unchanged(key, kv)], [remove(keyRange(key))]);
    toast("Key deleted.");
    onChange(key);
  };
  const hint = "You can restore it from its history until the history is compacted.";
  const content = [h("p", {}, keyName(key)), h("p", { class: "quiet" }, hint)];
  openDialog({ title: "Delete key", content, action: "Delete", submit, isDangerous: true });
}

/** Deletes the keys with a prefix that the user may read and write, after a preview. */
export async function deletePrefix(prefix, onChange) {
  const ranges = editableRanges(prefix);
  const preview = h("div");
  const confirmation = typedConfirmation("Type the number of keys to confirm");
  let page;
  const readPreview = async () => {
    page = await readKeys(ranges, { limit: PREVIEW_KEYS });
    const scope = prefix ? [" with the prefix ", keyName(prefix)] : " of all prefixes";
    preview.replaceChildren(
      h("p", {}, "This deletes ", h("b", {}, quantity(page.total, "key")), scope, "."),
      keyList(
        page.kvs.map(({ key }) => key),
        page.total,
      ),
    );
    confirmation.input.value = "";
  };
  const submit = async () => {
    confirmation.input.value = confirmation.input.value.replaceAll(",", "");
    confirmation.check(String(page.total));
    const compare = ranges.map((range) => noneCreated(range, page.revision));
    const responses = await commit(compare, ranges.map(remove));
    if (!responses) {
      await readPreview();
      throw new Error("Nothing was deleted: keys were created after the preview. Check it again.");
    }
    const counts = responses.map((one) => Number(one.response_delete_range.deleted ?? 0));
    toast(
      `Deleted ${quantity(
        counts.reduce((sum, one) => sum + one),
        "key",
      )}.`,
    );
    onChange();
  };
  try {
    await readPreview();
  } catch (error) {
    return toast(error.message);
  }
  if (!page.total) return toast("There are no keys to delete.");
  const content = [preview, confirmation.element];
  openDialog({ title: "Delete keys", content, action: "Delete", submit, isDangerous: true });
}

/** Writes the value at an earlier revision as a new version. The key keeps its current lease. */
export async function revert(key, readAt, onChange) {
  let older, current;
  try {
    [[older], [current]] = await Promise.all([readKey(key, readAt), readKey(key)]);
  } catch (error) {
    return toast(error.message);
  }
  const revision = older.mod_revision;
  const submit = async () => {
    await commitOrThrow([unchanged(key, current)], [put(key, older.value, current?.lease)]);
    toast(`Reverted to revision ${count(revision)}.`);
    onChange(key);
  };
  const names = ["stored", `revision ${count(revision)}`];
  const content = [
    h("p", {}, keyName(key)),
    leaseWarning(older, current),
    differences(bytesOf(current?.value), bytesOf(older.value), names),
  ];
  const title = `Revert to revision ${count(revision)}`;
  openDialog({ title, content, action: "Revert", submit, isDangerous: true });
}

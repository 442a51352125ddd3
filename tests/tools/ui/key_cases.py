"""Cases for finding and changing keys, without authentication."""

import json

from members import HOSTILE
from playwright.sync_api import expect

PAGE = 100


def item(look, name):
    return look.page.get_by_role("treeitem").filter(has=look.page.get_by_text(name, exact=True))


def _names(look):
    return look.page.get_by_role("treeitem").locator(".name")


def the_tree_has_folders_with_their_sizes(look):
    keys = ["t/a", "t/a/", "t/a/1", "t/a/b/2", "t/a0", b"t/\xff/\xff", *(f"t/big/{n:03}" for n in range(250))]
    look.members.put_all(dict.fromkeys([*keys, "t/c//d"], "value"))
    look.go("keys?prefix=t/")
    expect(look.page.get_by_role("treeitem")).to_have_text(["a", "a/3", "a0", "big/250", "c/1", "\\xff/1"])
    item(look, "c/").click()
    item(look, "d").click()
    expect(look.detail.get_by_role("heading", level=2)).to_have_text("t/c//d")
    item(look, "big/").click()
    expect(look.detail).to_contain_text("250 keys")
    look.page.get_by_text("Show more (150 keys follow)").click()
    look.page.get_by_text("Show more (50 keys follow)").click()
    expect(_names(look)).to_have_count(8 + 250)
    # Refreshing keeps the folders open.
    revision = look.members.delete("t/big/007")
    look.press("Refresh")
    expect(_names(look)).to_have_count(8 + 249)
    item(look, "big/").click()
    expect(_names(look)).to_have_count(8)
    look.show("t/a/b/2", prefix="t/")
    expect(item(look, "2")).to_have_attribute("aria-selected", "true")
    look.go(f"keys?prefix=t/&at={int(revision) - 1}")
    expect(look.page.get_by_role("button", name="New key")).to_have_count(0)
    expect(item(look, "big/")).to_have_text("big/250")


def keys_are_created_edited_and_deleted(look):
    members = look.members
    look.go("keys?prefix=new/")
    look.press("New key")
    look.submit("Create", {"Key": "new/one", "Value": HOSTILE})
    expect(item(look, "one")).to_have_attribute("aria-selected", "true")
    assert members.get("new/one") == HOSTILE.encode()
    look.press("New key")
    look.dialog.get_by_label("Expiry").select_option("New lease")
    leases = members.ask("m1", "lease/leases", {}).get("leases")
    look.refused("Create", "new/one exists", {"Key": "new/one", "TTL in seconds": "900"})
    assert members.ask("m1", "lease/leases", {}).get("leases") == leases, "the unused lease is revoked"
    look.press("Hex", look.dialog)
    look.refused("Create", "two digits for each byte", {"Key": "new/\\x00", "Value as hex": "0"})
    look.submit("Create", {"Value as hex": "00 ff"})
    expect(look.detail).to_contain_text(" left")
    look.press("Edit")
    look.detail.get_by_label("Value as hex").fill("00 fe 0a")
    look.press("Save")
    expect(look.detail.locator("pre")).to_contain_text("00 fe 0a")
    assert members.get(b"new/\0") == b"\0\xfe\n"
    look.press("Delete", look.detail)
    look.submit("Delete")
    expect(_names(look)).to_have_text(["one"])
    assert members.keys_of("new/") == ["new/one"]


def the_text_is_read_only_while_it_is_saved(look):
    look.members.put("slow/key", "old")
    look.show("slow/key")
    look.press("Edit")
    held = []
    look.page.route("**/v3/kv/txn", lambda route: held.append(route), times=1)
    look.press("Save")
    text = look.detail.get_by_label("Value", exact=True)
    expect(text).not_to_be_editable()
    look.members.until("the write is held", lambda: look.page.wait_for_timeout(50) or held)
    held[0].abort()
    expect(text).to_be_editable()


def a_conflict_keeps_and_compares_the_typed_text(look):
    members = look.members
    members.put("c/key", '{"size": 1, "color": "red"}')
    look.show("c/key", prefix="c/")
    look.press("Edit")
    text = look.detail.get_by_label("Value", exact=True)
    text.fill('{"size": 2,')
    look.press("Save")
    expect(look.detail.get_by_role("alert")).to_contain_text("your text is not")
    mine = '{"size": 2, "color": "red"}'
    text.fill(mine)
    members.put("c/key", '{"size": 1, "color": "blue"}')
    # The text and its base version survive a visit to another view.
    look.go("leases")
    look.show("c/key", prefix="c/")
    look.press("Save")
    expect(look.detail.get_by_role("alert")).to_contain_text("Nothing was written: the key was changed")
    expect(text).to_have_value(mine)
    assert look.differences() == ['-   "size": 1,', '-   "color": "blue"', '+   "size": 2,', '+   "color": "red"']
    expect(look.detail.locator("mark")).to_have_text(["1", "blue", "2", "red"])
    assert b"blue" in members.get("c/key")
    look.picture("conflict")
    members.delete("c/key")
    look.press("Overwrite with my text")
    expect(look.detail.get_by_role("alert")).to_contain_text("the key was deleted")
    look.press("Overwrite with my text")
    expect(text).to_be_hidden()
    assert members.get("c/key") == mine.encode()


def recreating_a_leased_key_warns_that_it_will_not_expire(look):
    members = look.members
    lease = members.ask("m1", "lease/grant", {"TTL": "900"})["ID"]
    members.put("expired/key", "held", lease=lease)
    look.show("expired/key")
    look.press("Edit")
    members.ask("m1", "lease/revoke", {"ID": lease})
    look.press("Save")
    expect(look.detail).to_contain_text("it will not expire")
    look.press("Discard")
    expect(look.row("Versions of the key", "deleted")).to_be_visible()
    look.press("Revert", look.row("Versions of the key", "created"))
    for text in ("expired/key", "it will not expire"):
        expect(look.dialog).to_contain_text(text)


def copying_and_renaming_overwrite_only_when_confirmed(look):
    members = look.members
    members.put_all({"m/source": b"\xffvalue", "m/taken": "other"})
    look.show("m/source", prefix="m/")
    look.press("Copy to")
    look.refused("Copy", "equals the old one")
    look.submit("Copy", {"New key": "m/copy"})
    assert members.get("m/copy") == members.get("m/source") == b"\xffvalue"
    expect(look.detail.get_by_role("heading", level=2)).to_have_text("m/copy")
    look.press("Rename")
    look.refused("Rename", "would overwrite 1 key", {"New key": "m/taken"})
    overwrite = look.dialog.get_by_label("Overwrite")
    overwrite.check()
    # The confirmation does not cover a later write.
    revision = members.put("m/taken", "changed")
    look.press("Rename", look.dialog)
    expect(overwrite).not_to_be_checked()
    assert members.get("m/taken") == b"changed"
    overwrite.check()
    look.submit("Rename")
    assert (members.keys_of("m/"), members.get("m/taken")) == (["m/source", "m/taken"], b"\xffvalue")
    moved = members.pair("m/taken")["mod_revision"]
    assert int(moved) > int(revision)
    assert members.pair("m/copy", revision=int(moved) - 1) and not members.pair("m/copy", revision=moved), "atomic"
    look.press("Close")
    look.press("Rename")
    look.refused("Rename", "contains the other", {"New prefix": "m/inner/"})
    look.submit("Rename", {"New prefix": "moved/"})
    assert (members.keys_of("m/"), members.keys_of("moved/")) == ([], ["moved/source", "moved/taken"])


def copying_reports_a_source_that_has_changed(look):
    members = look.members
    members.put_all({"shown/key": "reviewed", **{f"full/{number}": "" for number in range(121)}})
    look.show("shown/key", prefix="shown/")
    look.press("Copy to")
    members.put("shown/key", "unreviewed")
    look.refused("Copy", "has changed since it was shown", {"New key": "unshown"})
    assert not members.pair("unshown")
    look.press("Cancel")
    look.press("Close")
    expect(look.detail).to_contain_text("1 key")
    look.press("Copy to")
    members.put("shown/new", "")
    look.refused("Copy", "has changed since it was shown", {"New prefix": "full/"})
    look.submit("Copy")
    assert len(members.keys_of("full/")) == 123


def a_canceled_rename_writes_nothing(look):
    look.members.put("canceled/key", "kept")
    look.show("canceled/key")
    look.press("Rename")
    look.dialog.get_by_label("New key").fill("canceled/other")
    held = []
    look.page.route("**/v3/kv/range", lambda route: held.append(route), times=1)
    confirm = look.dialog.get_by_role("button", name="Rename").element_handle()
    confirm.click()
    look.press("Cancel")
    expect(look.page.locator("dialog.temporary")).to_have_count(0)
    held[0].continue_()
    look.page.wait_for_function("button => !button.ariaDisabled", arg=confirm)
    assert look.members.keys_of("canceled/") == ["canceled/key"]


def a_prefix_is_deleted_after_a_preview(look):
    members = look.members
    members.put_all(dict.fromkeys(["gone", "gone0", *(f"gone/{n:03}" for n in range(130))], "value"))
    look.go("keys?prefix=gone/")
    look.press("Copy to")
    look.refused("Copy", "at most 120", {"New prefix": "elsewhere/"})
    look.press("Cancel")
    look.press("Delete keys")
    for text in ("This deletes 130 keys", "gone/049", "and 80 more"):
        expect(look.dialog).to_contain_text(text)
    look.picture("delete")
    label = "Type the number of keys to confirm"
    look.refused("Delete", "Type 130 to confirm", {label: "13"})
    members.put("gone/late", "not in the preview")
    look.refused("Delete", "keys were created after the preview", {label: "130"})
    assert len(members.keys_of("gone/")) == 131
    look.submit("Delete", {label: "131"})
    assert members.keys_of("gone") == ["gone", "gone0"]
    expect(look.page.get_by_text("No keys")).to_be_visible()


def the_second_click_of_a_double_click_confirms_nothing(look):
    look.members.put("double/key", "kept")
    look.show("double/key")
    look.press("Delete", look.detail)
    confirm = look.dialog.get_by_role("button", name="Delete")
    is_busy = """button => {
        const click = { bubbles: true, cancelable: true, detail: 2 };
        button.dispatchEvent(new MouseEvent("click", click));
        return button.hasAttribute("aria-disabled");
    }"""
    assert not confirm.evaluate(is_busy)
    assert look.members.get("double/key") == b"kept"
    look.submit("Delete")


def keys_and_values_are_searched(look):
    pairs = {"s/Käse": "milk", "s/menu": json.dumps({"dish": "KÄSE (alt)"}, ensure_ascii=False), "s/raw": b"\xff(alt)"}
    look.members.put_all(pairs | {f"s/n/{n:03}": "often" for n in range(130)})
    look.go("keys?prefix=s/")
    found = look.page.get_by_role("table", name="Matches").get_by_role("button")

    def search(text, scope="Keys and values"):
        look.page.get_by_label("Search", exact=True).fill(text)
        look.page.get_by_label("Search in").select_option(label=scope)
        look.press("Show")

    for text, scope, expected in (
        ("käse", "Keys and values", ["s/Käse", "s/menu"]),
        ("käse", "Keys", ["s/Käse"]),
        ("käse", "Values", ["s/menu"]),
        ("(alt)", "Values", ["s/menu", "s/raw"]),
    ):
        search(text, scope)
        expect(found).to_have_text(expected)
    expect(look.page.locator("mark")).to_have_text(["(alt)", "(alt)"])
    expect(look.page.get_by_role("button", name="Delete keys")).to_have_count(0)
    look.picture("search")
    search("often")
    look.press("Continue")
    expect(look.page.get_by_text("130 matches in 133 keys")).to_be_visible()
    look.page.get_by_label("Regex").check()
    search("n/12[89]$")
    expect(found).to_have_text(["s/n/128", "s/n/129"])
    search("(")
    expect(look.page.get_by_role("alert")).to_contain_text("Invalid regular expression")


def a_level_with_many_keys_comes_in_pages(look):
    total = look.members.keys
    look.members.put_all({f"many/{n:06}": str(n) for n in range(total)})
    look.go("keys")
    item(look, "many/").click()
    expect(look.page.get_by_text(f"Show more ({total - PAGE:,} keys follow)")).to_be_visible()
    reads = [request.post_data_json for request in look.requests if request.url.endswith("/kv/range")]
    assert sum(read["limit"] for read in reads) < 5000, "the tree skips the content of folders"
    look.go("keys?prefix=many/&view=list")
    rows = look.page.get_by_role("table", name="Keys").locator("tbody tr")
    expect(look.page.get_by_text(f"1 to 100 of {total:,} keys")).to_be_visible()
    for first in ("000100", "000200"):
        look.press("Next")
        expect(rows.first).to_contain_text(f"many/{first}")
    # Opening a key does not change the list.
    look.press("many/000205")
    expect(look.detail.locator("pre")).to_have_text("205")
    look.press("Previous")
    expect(rows.first).to_contain_text("many/000100")
    look.page.get_by_label("Prefix").fill("many/0009")
    look.press("Show")
    expect(rows.first).to_contain_text("many/000900")
    look.go("keys?view=prefixes")
    expect(look.row("Prefixes with the most keys", "many/")).to_contain_text(f"{total:,}")
    look.go(f"keys?prefix=many/&in=values&regex=1&q=^{total - 1}$")
    expect(look.page.get_by_text(f"1 match in {total:,} keys")).to_be_visible(timeout=300_000)


def a_write_whose_response_is_lost_is_not_reported_as_failed(look):
    look.members.put("lost/key", "old")
    look.show("lost/key")
    look.press("Edit")
    look.detail.get_by_label("Value", exact=True).fill("new")

    def lose(route):
        if "request_put" not in route.request.post_data:
            return route.continue_()
        look.members.put("lost/key", "new")
        return route.abort()

    look.page.route("**/v3/kv/txn", lose)
    look.press("Save")
    expect(look.detail).to_contain_text("The change may have been applied.")
    look.page.unroute("**/v3/kv/txn")
    look.press("Save")
    expect(look.page.get_by_text("Saved.")).to_be_visible()

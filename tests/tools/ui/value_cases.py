"""Cases for the formats of values, the history of a key, and live events."""

import base64
import json
import struct

from members import HOSTILE, message
from playwright.sync_api import expect

MIB = 1 << 20
RECORD_TEXTS = """() => {
    window.texts = [];
    const add = ({ addedNodes }) => addedNodes.forEach((node) => texts.push(node.textContent));
    const observer = new MutationObserver((changes) => changes.forEach(add));
    observer.observe(document.body, { childList: true, subtree: true });
}"""
BIDI = "safe\u202egnp.exe"


def stored_texts_stay_texts(look):
    texts = {
        f"x/{HOSTILE}": HOSTILE,
        f"x/{BIDI}": "safe\\u{202e}gnp.exe",
        b"x/\0\x1b[31m\xff\xc3": "\\x00\\x1b[31m\\xff\\xc3",
        "x/tab\tand\nline": "tab\\tand\\nline",
        "x/\u200b\u00a0\u2066": "\\u{200b}\\u{a0}\\u{2066}",
        "x/\\x00": "\\x00",
        "x/日本 é🙂": "日本 é🙂",
    }
    for key in texts:
        look.members.put(key, key)
    look.go("keys?prefix=x/&view=list")
    names = look.page.get_by_role("table", name="Keys").locator("tbody button")
    expect(names).to_have_count(len(texts))
    seen = {name.removeprefix("x/") for name in names.all_inner_texts()}
    assert seen == set(texts.values()), seen ^ set(texts.values())
    # The page distinguishes escaped bytes from text that looks like them.
    expect(names.locator(".unseen").filter(has_text="\\x00")).to_have_count(1)
    for key in texts:
        raw = key.encode() if isinstance(key, str) else key
        look.show(key, prefix="x/", view="list")
        look.press("Hex", look.detail)
        rows = [line[10:58].replace(" ", "") for line in look.value().splitlines()]
        assert "".join(rows) == raw.hex(), key
        look.detail.get_by_role("button", name="Base64").click()
        assert base64.b64decode(look.value()) == raw, key
    look.detail.get_by_text("Bytes of the key").click()
    look.detail.locator("details").get_by_role("button", name="Hex").click()
    expect(look.detail.locator("details pre")).to_contain_text("78 2f")
    look.go("keys?prefix=x/")
    expect(look.page.get_by_role("treeitem")).to_have_count(len(texts))
    look.go("keys?prefix=x/&q=onerror")
    expect(look.row("Matches", "onerror")).to_contain_text(HOSTILE)
    assert look.page.evaluate("window.pwned") is None
    assert look.page.locator("main img, main script").count() == 0


def a_large_value_comes_in_parts_and_is_saved_whole(look):
    raw = bytes(range(256)) * (MIB // 256)
    look.members.put("big/binary", raw)
    look.members.put("big/text", "0123456789abcde\n" * (MIB // 16))
    look.show("big/binary")
    expect(look.detail.get_by_text("1 MiB", exact=True)).to_be_visible()
    look.press("Text", look.detail)
    expect(look.detail.get_by_role("button", name="Copy", exact=True)).to_be_hidden()
    assert len(look.value()) < 100_000
    with look.page.expect_download() as download:
        look.detail.get_by_role("button", name="Download").click()
    assert download.value.path().read_bytes() == raw
    look.show("big/text")
    more = look.detail.get_by_role("button", name="Show more")
    while more.is_visible():
        more.click()
    assert len(look.value()) >= MIB - 1
    look.context.grant_permissions(["clipboard-read", "clipboard-write"])
    look.detail.get_by_role("button", name="Copy", exact=True).click()
    expect(look.detail.get_by_role("button", name="Copied")).to_be_visible()
    assert look.page.evaluate("navigator.clipboard.readText().then((text) => text.length)") == MIB


def json_is_formatted_and_keeps_its_numbers(look):
    look.members.put("v/json", '{"big":12345678901234567890,"a":[1.0,{}],"text":"a,b:{"}')
    look.show("v/json")
    expected = '{\n  "big": 12345678901234567890,\n  "a": [\n    1.0,\n    {}\n  ],\n  "text": "a,b:{"\n}'
    assert look.value() == expected, look.value()
    look.detail.get_by_role("button", name="Text").click()
    assert look.value().startswith('{"big":12345678901234567890,')
    look.members.put("v/long", json.dumps({"text": "a\n" * 400_000}))
    look.show("v/long")
    expect(look.detail.get_by_role("button", name="JSON")).to_be_visible()
    look.members.put("v/deep", "[" * 5000 + "]" * 5000)
    look.show("v/deep")
    expect(look.detail.locator("pre")).to_be_visible()


def history_goes_back_to_the_creation_a_deletion_or_the_compaction(look):
    members = look.members
    first = [members.put("h/key", f"life one, {n}") for n in range(3)]
    gone = members.delete("h/key")
    second = [members.put("h/key", f"life two, {n}") for n in range(25)]
    look.show("h/key")
    rows = look.detail.get_by_role("table", name="Versions of the key").locator("tbody tr")
    expect(rows).to_have_count(20)
    look.detail.get_by_role("button", name="Older versions").click()
    expect(look.detail).to_contain_text(f"Created at revision {int(second[0]):,}")
    before = look.detail.get_by_role("button", name="Was it there before?")
    if before.count():
        before.click()
    expect(rows).to_have_count(29)
    expect(look.detail).to_contain_text("and it had been there before")
    expect(rows.nth(25)).to_contain_text(f"{int(gone):,}")
    expect(rows.nth(25)).to_contain_text("deleted")
    rows.nth(27).get_by_role("button").first.click()
    expect(look.detail.locator("pre")).to_have_text("life one, 1")
    # Opens an older version, from which the history finds the deletion.
    look.show("h/key", at=first[1])
    expect(look.detail.locator("pre")).to_have_text("life one, 1")
    expect(rows.first).to_contain_text(f"{int(gone):,}")
    expect(rows.first).to_contain_text("deleted")
    expect(rows).to_have_count(4)
    members.ask("m1", "kv/compaction", {"revision": second[20], "physical": True})
    look.show("h/key")
    expect(look.detail).to_contain_text("history was compacted")
    expect(rows).to_have_count(5)
    look.go("keys?prefix=h/&at=2")
    expect(look.page.get_by_role("alert")).to_have_text("etcdserver: mvcc: required revision has been compacted")


def a_prefix_is_watched_as_it_changes(look):
    look.go("watches")
    table = look.page.get_by_role("table", name="Watches of each member").locator("tbody tr")
    expect(table).to_have_count(3)
    look.page.get_by_label("Prefix").fill("w/")
    look.page.get_by_role("button", name="Watch", exact=True).click()
    expect(look.page.get_by_text("Watching from revision")).to_be_visible()
    look.members.put("w/a", HOSTILE)
    look.members.put("other", "not seen")
    look.members.put("w/a", "two")
    look.members.delete("w/a")
    rows = look.page.get_by_role("table", name="Events").locator("tbody tr")
    expect(rows).to_have_count(3)
    for row, what in zip(range(3), ("deleted", "changed", "created"), strict=True):
        expect(rows.nth(row)).to_contain_text(what)
    expect(rows.nth(2)).to_contain_text(HOSTILE)
    expect(table.first).to_contain_text("1")
    look.press("Changes", rows.nth(1))
    assert look.differences() == [f"- {HOSTILE}", "+ two"]
    look.press("Close", look.dialog)
    look.press("Stop")
    look.members.put("w/b", "later")
    look.page.wait_for_timeout(700)
    expect(rows).to_have_count(3)


def a_watch_continues_after_a_restart_of_its_member(look):
    members = look.members
    members.move_leader("m1")
    look.open(members.urls["m3"])
    look.go("watches?prefix=resumed/")
    expect(look.page.get_by_text("Watching from revision")).to_be_visible()
    members.put("resumed/before", "")
    events = look.row("Events", "resumed/").get_by_role("link")
    expect(events).to_have_count(1)
    members.members["m3"].end()
    try:
        members.put("resumed/during", "")
    finally:
        members.members["m3"].start()
        members.until_all_answer()
    expect(events).to_have_text(["resumed/during", "resumed/before"])


def a_member_without_a_leader_marks_watches_and_snapshots(look):
    members = look.members
    look.go("watches?prefix=isolated/")
    expect(look.page.get_by_text("Watching from revision")).to_be_visible()
    others = [members.members[name] for name in ("m2", "m3")]
    for process in others:
        process.end()
    try:
        expect(look.page.get_by_text("The member has no leader. Reconnecting")).to_be_visible()
        look.go("maintenance")
        with look.page.expect_download():
            look.press("Download snapshot")
        expect(look.page.get_by_text("the snapshot may lack recent writes")).to_be_visible()
    finally:
        for process in others:
            process.start()
        members.until_all_answer()


def a_watch_reports_a_member_at_an_older_revision(look):
    revisions = iter(["900"])

    def respond(route):
        created = {"header": {"revision": next(revisions, "5")}, "watch_id": "1", "created": True}
        route.fulfill(body=json.dumps({"result": created}) + "\n")

    look.page.route("**/v3/watch", respond)
    # The mocked stream ends at once, which replaces the text, so the page records every text.
    look.page.evaluate(RECORD_TEXTS)
    look.go("watches?prefix=restored/")
    text = "Waiting for revision 901, but the member is at 5."
    look.page.wait_for_function("text => texts.some((one) => one.includes(text))", arg=text)


def kubernetes(version, kind, *fields):
    """Returns an object in the format in which the API server stores it."""
    return b"k8s\0" + message((1, message((1, version), (2, kind))), (2, message(*fields)))


def deployment(replicas):
    labels = message((1, "app"), (2, "web"))
    metadata = message((1, "web"), (2, ""), (3, "shop"), (8, message((1, 1_700_000_000))), (11, labels))
    limits = message((1, message((1, "memory"), (2, message((1, "64Mi"))))))
    container = message((1, "nginx"), (2, "nginx:1.27"), (6, message((3, 80))), (8, limits))
    spec = message((1, replicas), (3, message((2, message((2, container))))), (999, "newer"))
    return kubernetes("apps/v1", "Deployment", (1, metadata), (2, spec))


def kubernetes_objects_have_their_field_names(look):
    def show(name, value):
        look.members.put(f"/registry/{name}", value)
        look.show(f"/registry/{name}", prefix="/registry/")

    show("deployments/shop/web", deployment(0))
    expect(look.detail).to_contain_text("Kubernetes object in protobuf: apps/v1 Deployment shop/web")
    assert "      containers:\n      - name: nginx\n        image: nginx:1.27\n" in look.value(), look.value()
    look.press("JSON", look.detail)
    container = {"name": "nginx", "image": "nginx:1.27", "ports": [{"containerPort": 80}]}
    container["resources"] = {"limits": {"memory": "64Mi"}}
    metadata = {"name": "web", "namespace": "shop", "creationTimestamp": "2023-11-14T22:13:20Z"}
    assert json.loads(look.value()) == {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {**metadata, "labels": {"app": "web"}},
        "spec": {"replicas": 0, "template": {"spec": {"containers": [container]}}, "#999": "newer"},
    }
    show("deployments/shop/web", deployment(3))
    look.press("Changes", look.detail)
    assert look.differences() == ["-   replicas: 0", "+   replicas: 3"]
    show("new", kubernetes("future/v9", "Gadget", (1, message((1, "one"))), (2, message((1, 7), (2, "blue")))))
    look.press("JSON", look.detail)
    decoded = json.loads(look.value())
    assert (decoded["metadata"], decoded["#2"]) == ({"name": "one"}, {"1": 7, "2": "blue"}), decoded
    custom = json.dumps({"apiVersion": "example.org/v1", "kind": "Widget", "metadata": {"name": "w"}})
    for name, value, text in (
        ("custom", custom, "Kubernetes object in JSON: example.org/v1 Widget w"),
        ("secret", b"k8s:enc:aescbc:v1:key1:\x93\xff", "Encrypted by Kubernetes with aescbc v1, key key1"),
        ("broken", b"k8s\0" + struct.pack("<q", -1) * 3, "cannot be decoded"),
        ("plain", message((1, 150), (2, message((1, "inner")))), "1: 150 2: 1: inner"),
    ):
        show(name, value)
        expect(look.detail).to_contain_text(text)


def versions_are_compared_and_reverted(look):
    members = look.members
    first = json.dumps({f"setting{n}": n for n in range(30)})
    members.put("d/config", first)
    members.put("d/config", first.replace('"setting3": 3, ', "").replace(": 20", ": 21"))
    look.show("d/config")
    look.press("Changes", look.detail)
    assert look.differences() == ['-   "setting3": 3,', '-   "setting20": 20,', '+   "setting20": 21,']
    expect(look.detail).to_contain_text("unchanged lines: 10")
    look.press("Revert", look.detail)
    expect(look.dialog).to_contain_text('+   "setting3": 3,')
    members.put("d/config", "newer")
    look.refused("Revert", "the key has changed")
    assert members.get("d/config") == b"newer"
    look.press("Cancel")
    # A deleted key is restored from its history.
    members.delete("d/config")
    look.show("d/config")
    look.press("Revert", look.row("Versions of the key", "created"))
    look.submit("Revert")
    assert members.get("d/config") == first.encode()


def the_version_that_a_compaction_keeps_is_restored(look):
    members = look.members
    members.put_all({"kept/edited": "good", "kept/deleted": "good"})
    members.ask("m1", "kv/compaction", {"revision": members.put("kept/other", ""), "physical": True})
    members.put("kept/edited", "bad")
    members.delete("kept/deleted")
    for key in ("kept/edited", "kept/deleted"):
        look.show(key)
        row = look.row("Versions of the key", "created")
        row.get_by_role("button").first.click()
        expect(look.detail.locator("pre")).to_have_text("good")
        look.press("Revert", row)
        expect(look.dialog.get_by_role("button", name="Cancel")).to_be_focused()
        look.submit("Revert")
        assert members.get(key) == b"good"


def a_text_with_many_unprintable_bytes_is_shown_in_parts(look):
    look.members.put("big/utf-16", ("hello world " * 10_000).encode("utf-16-le"))
    look.show("big/utf-16")
    look.press("Text", look.detail)
    look.detail.get_by_role("button", name="Show more").click()
    assert look.detail.locator("pre").evaluate("element => element.textContent.length") > 200_000

"""Cases for leases, members, alarms and backups."""

import pathlib
import re
import subprocess

from members import cluster
from playwright.sync_api import expect


def leases_show_their_time_and_their_keys(look):
    lease = look.members.ask("m1", "lease/grant", {"TTL": "3000"})["ID"]
    for number in range(7):
        look.members.put(f"l/{number}", "held", lease=lease)
    look.go("leases")
    row = look.page.get_by_role("table", name="Leases").locator("tbody tr", has_text=f"{int(lease):x}")
    expect(row).to_contain_text(re.compile("4[0-9] min [0-9]+ s"))
    expect(row.get_by_role("link")).to_have_count(5)
    row.get_by_role("button", name="2 more").click()
    expect(row.get_by_role("link")).to_have_count(7)
    row.get_by_role("link", name="l/6").click()
    expect(look.detail).to_contain_text(f"{int(lease):x}")
    look.members.ask("m1", "lease/revoke", {"ID": lease})


def leases_are_granted_attached_and_revoked(look):
    members = look.members
    members.put("attached/key", "kept")
    look.go("leases")
    look.press("Grant lease")
    look.submit("Grant", {"TTL in seconds": "900"})
    look.page.wait_for_url(re.compile("id="))
    lease = look.page.url.split("id=")[1]
    assert members.ask("m1", "lease/timetolive", {"ID": str(int(lease, 16))})["grantedTTL"] == "900"
    look.show("attached/key")
    look.press("Lease")
    look.dialog.get_by_label("Expiry").select_option("Existing lease")
    look.refused("Apply", "is not a lease ID", {"Lease ID": "xyz"})
    look.refused("Apply", "requested lease not found", {"Lease ID": "1"})
    look.submit("Apply", {"Lease ID": lease})
    expect(look.detail.get_by_role("link", name=lease)).to_be_visible()
    # Editing and renaming keep the lease.
    look.press("Edit")
    look.detail.get_by_label("Value", exact=True).fill("edited")
    look.press("Save")
    expect(look.detail.locator("pre")).to_have_text("edited")
    look.press("Rename")
    look.submit("Rename", {"New key": "attached/renamed"})
    expect(look.detail.get_by_role("heading", level=2)).to_have_text("attached/renamed")
    look.detail.get_by_role("link", name=lease).click()
    with look.page.expect_response("**/lease/keepalive") as renewal:
        look.press("Renew")
    assert renewal.value.ok and renewal.value.request.post_data_json == {"ID": str(int(lease, 16))}
    look.press("Revoke")
    expect(look.dialog).to_contain_text("attached/renamed")
    members.put("attached/late", "not in the preview", lease=str(int(lease, 16)))
    look.refused("Revoke", "keys were attached after the preview")
    expect(look.dialog).to_contain_text("This deletes 2 keys")
    look.submit("Revoke")
    assert members.keys_of("attached/") == []


def alarms_are_listed_and_disarmed(look):
    members = look.members
    members.until("the members are known", members.leader)
    alarm = {"memberID": members.ids["m2"], "alarm": "CORRUPT"}
    members.ask("m1", "maintenance/alarm", {"action": "ACTIVATE", **alarm})
    try:
        expect(look.page.get_by_role("alert").filter(has_text="Alarm CORRUPT, member m2")).to_be_visible()
        look.page.get_by_role("link", name="Manage alarms").click()
        look.press("Disarm", look.row("Alarms", "m2"))
        look.submit("Disarm")
        assert "alarms" not in members.ask("m1", "maintenance/alarm", {"action": "GET"})
        expect(look.page.get_by_text("No alarm is raised.")).to_be_visible()
    finally:
        members.ask("m1", "maintenance/alarm", {"action": "DEACTIVATE", **alarm})


def a_downloaded_snapshot_is_restored(look):
    members = look.members
    members.put("backup/key", "saved")
    look.go("maintenance")
    with look.page.expect_download() as download:
        look.press("Download snapshot")
    utility = pathlib.Path(members.binary).with_name("fatedutl")
    peer, client = (f"http://127.0.0.1:{cluster.free_port()}" for _ in range(2))
    flags = ["--name=copy", "--data-dir=copy", f"--initial-cluster=copy={peer}"]
    flags.append(f"--initial-advertise-peer-urls={peer}")
    command = [utility, "snapshot", "restore", download.value.path(), *flags]
    done = subprocess.run(command, cwd=members.directory, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    with members.extra("copy", client, [*flags, f"--listen-peer-urls={peer}"]):
        assert members.until("the copy responds", lambda: members.get("backup/key", "copy")) == b"saved"
    # An incomplete snapshot is not saved.
    truncated = '{"result":{"remaining_bytes":"9","blob":"AAAA"}}\n'
    look.page.route("**/v3/maintenance/snapshot", lambda route: route.fulfill(body=truncated))
    look.press("Download snapshot")
    expect(look.page.get_by_role("alert")).to_contain_text("ended after 3 bytes and was not saved")


def the_newest_restorable_moment_is_shown(look):
    members = look.members
    look.go("maintenance")
    expect(look.page.get_by_text("No continuous backup")).to_be_visible()
    peer, client = (f"http://127.0.0.1:{cluster.free_port()}" for _ in range(2))
    flags = ["--name=saved", "--data-dir=saved", f"--initial-cluster=saved={peer}", f"--listen-peer-urls={peer}"]
    flags += [f"--initial-advertise-peer-urls={peer}", f"--backup-url=file://{members.directory}/continuous"]
    with members.extra("saved", client, flags):
        members.until("it responds", lambda: members.ask("saved", "kv/range", {"key": "YQ=="}))
        look.page.goto(f"{client}/ui")
        look.page.get_by_role("link", name="Maintenance").click()
        expect(look.page.get_by_text("Newest restorable moment: revision 1 at")).to_be_visible(timeout=60_000)
        look.page.goto("about:blank")


def the_history_is_compacted(look):
    older, newer = (look.members.put("compacted/key", value) for value in "ab")
    look.go("maintenance")
    look.press("Compact history")
    look.submit("Compact", {"Oldest revision to keep": newer, "Type compact to confirm": "compact"})
    look.go(f"keys?at={older}")
    expect(look.page.get_by_role("alert")).to_contain_text("required revision has been compacted")


def a_member_is_added_promoted_and_removed(look):
    members = look.members
    members.move_leader("m2")
    peer, client = (f"{scheme}://127.0.0.1:{cluster.free_port()}" for scheme in ("https", "http"))

    def listed():
        return {one.get("name"): one for one in members.ask("m1", "cluster/member/list", {})["members"]}

    look.go("members")
    expect(look.row("Membership", "m2").locator("td[data-name=Role]")).to_have_text("leader")
    look.press("Add member")
    look.refused("Add", "URL", {"Name": "m4", "Peer URLs, separated by commas": "no address"})
    look.submit_until_accepted("Add", {"Peer URLs, separated by commas": peer})
    flags = look.dialog.locator("pre").inner_text().split()
    look.press("Close", look.dialog)
    row = look.row("Membership", peer)
    expect(row).to_contain_text(re.compile(r"learner\s*not started"))
    flags += [flag for flag in members.members["m1"].argv if flag.startswith("--peer-")]
    with members.extra("m4", client, [*flags, "--data-dir=m4", f"--listen-peer-urls={peer}"]):
        members.until("m4 has started", lambda: "m4" in listed())
        expect(row).to_contain_text("m4")
        look.press("Promote", row)
        look.submit_until_accepted("Promote")
        members.until("m4 votes", lambda: "isLearner" not in listed()["m4"])
        expect(look.page.get_by_text("4 voters. The quorum is 3")).to_be_visible()
        look.picture("members")
        look.go("overview")
        expect(look.row("Members", "m4")).to_contain_text("reload the page", timeout=60_000)
        look.go("members")
        look.press("Remove", row)
        look.refused("Remove", "Type m4 to confirm", {"Type m4 to confirm": "m3"})
        look.submit_until_accepted("Remove", {"Type m4 to confirm": "m4"})
    # The policy of the page lists only the ports that the members had when it was loaded.
    look.page.goto("about:blank")
    look.complaints[:] = [text for text in look.complaints if client not in text]
    assert sorted(listed()) == ["m1", "m2", "m3"]


def the_leadership_moves_from_any_member(look):
    members = look.members
    members.move_leader("m1")
    expect(look.page.locator("header")).to_contain_text("3 members, healthy")
    look.go("members")
    for leader, target in (("m1", "m3"), ("m3", "m1")):
        expect(look.row("Membership", leader).locator("td[data-name=Role]")).to_have_text("leader")
        look.press("Make leader", look.row("Membership", target))
        look.submit("Move leadership")
        members.until(f"{target} leads", lambda target=target: members.leader() == target)

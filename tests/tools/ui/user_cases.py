"""Cases with authentication. The user app may read and write the prefixes app/ and load/."""

import json

from members import HOSTILE, cluster, encoded
from playwright.sync_api import expect


def who_is_not_known_sees_figures_of_one_member_and_no_keys(look):
    expect(look.page.get_by_role("table", name="Members").locator("tbody tr")).to_have_count(1)
    expect(look.page.get_by_text("Log in to see the other members.")).to_contain_text("user name is empty")
    look.go("keys")
    expect(look.page.get_by_role("alert")).to_have_text("etcdserver: user name is empty")


def a_wrong_password_is_refused_and_nothing_is_kept(look):
    secret = "not the password"
    dialog = look.log_in("app", secret)
    expect(dialog.get_by_role("alert")).to_contain_text("authentication failed, invalid user ID or password")
    dialog.get_by_label("Password").fill(cluster.APP_PASSWORD)
    dialog.get_by_label("Password").press("Enter")
    expect(dialog).to_be_hidden()
    expect(look.page.locator("header")).to_contain_text("app")
    expect(look.page.get_by_role("table", name="Members").locator("tbody tr")).to_have_count(3)
    expect(look.page.locator("header")).to_contain_text("3 members, healthy")
    kept = look.page.evaluate("[localStorage.length, sessionStorage.length, document.cookie.length]")
    assert kept == [0, 0, 0], kept
    told = {r.headers["authorization"] for r in look.requests if "authorization" in r.headers}
    assert len(told) == 1, "one token goes with the calls"
    token, own = told.pop(), look.members.urls["m1"]
    for request in look.requests:
        assert token not in request.url and "password" not in request.url.lower()
        assert "authorization" not in request.headers or request.url.startswith(own), request.url
    look.page.reload()
    expect(look.page.get_by_role("button", name="Log in")).to_be_visible()


def who_may_only_read_gets_no_buttons(look):
    ask = look.members.ask
    ask("m1", "auth/user/add", {"name": HOSTILE, "password": "p"})
    ask("m1", "auth/role/add", {"name": "reader"})
    every = {"permType": "READ", "key": encoded("app/"), "range_end": encoded("app0")}
    ask("m1", "auth/role/grant", {"name": "reader", "perm": every})
    ask("m1", "auth/user/grant", {"user": HOSTILE, "role": "reader"})
    look.members.put("app/note", "to read")
    look.log_in(HOSTILE, "p")
    expect(look.page.locator("header")).to_contain_text(HOSTILE)
    look.show("app/note")
    expect(look.detail.locator("pre")).to_have_text("to read")
    for name in ("Edit", "Delete", "Rename", "New key", "Revert"):
        expect(look.page.get_by_role("button", name=name)).to_have_count(0)
    look.go("keys?prefix=load/")
    expect(look.page.get_by_role("alert")).to_have_text("etcdserver: permission denied")


def the_server_decides_about_a_write(look):
    ask = look.members.ask
    look.members.put("app/note", "as it was")
    look.enter("app", cluster.APP_PASSWORD)
    look.show("app/note")
    look.detail.get_by_role("button", name="Edit").click()
    look.detail.get_by_label("Value", exact=True).fill("typed")
    ask("m1", "auth/user/revoke", {"name": "app", "role": "app"})
    look.detail.get_by_role("button", name="Save").click()
    expect(look.detail.get_by_role("alert").first).to_have_text("etcdserver: permission denied")
    ask("m1", "auth/user/grant", {"user": "app", "role": "app"})
    # Changing a password ends all sessions that used it.
    ask("m1", "auth/user/changepw", {"name": "app", "password": cluster.APP_PASSWORD})
    look.go("leases")
    expect(look.page.get_by_text("Your login has ended.")).to_be_visible()
    # The typed text survives the end of the login.
    look.enter("app", cluster.APP_PASSWORD)
    look.show("app/note")
    expect(look.detail.get_by_label("Value", exact=True)).to_have_value("typed")


def a_revoked_range_and_a_shared_lease_do_not_block_the_own_keys(look):
    members = look.members
    lease = members.ask("m1", "lease/grant", {"TTL": "900"})["ID"]
    for key in ("app/shared", "apq/shared"):
        members.put(key, "old", lease=lease)
    members.ask("m1", "auth/role/grant", {"name": "app", "perm": {"key": encoded("apq/revoked")}})
    look.enter("app", cluster.APP_PASSWORD)
    members.ask("m1", "auth/role/revoke", {"role": "app", "key": encoded("apq/revoked")})
    with look.page.expect_response("**/v3/auth/role/get"):
        look.go("keys")
    look.go("overview")
    look.show("app/shared")
    expect(look.page.get_by_role("treeitem", name="app/").first).to_be_visible()
    look.press("Edit")
    look.detail.get_by_label("Value", exact=True).fill("new")
    look.press("Save")
    expect(look.page.get_by_text("Saved.")).to_be_visible()
    assert (members.get("app/shared"), members.pair("app/shared")["lease"]) == (b"new", lease)
    members.ask("m1", "lease/revoke", {"ID": lease})


def no_authentication_is_not_claimed_without_a_response(look):
    look.page.route("**/v3/auth/status", lambda route: route.abort())
    look.page.reload()
    expect(look.page.get_by_role("button", name="Log in")).to_be_visible()
    look.page.route("**/v3/cluster/member/list", lambda route: route.abort())
    look.page.reload()
    expect(look.page.locator("header")).to_contain_text("this member is healthy")
    expect(look.page.get_by_text("no authentication")).to_be_hidden()


def root_sees_who_wrote_and_everything_else(look):
    look.members.put("other/key", json.dumps({"by": "root"}))
    look.enter("root", cluster.ROOT_PASSWORD)
    look.show("other/key")
    expect(look.detail.get_by_role("button", name="Edit")).to_be_visible()
    look.go("keys?view=prefixes&prefix=o")
    expect(look.page.get_by_role("table", name="Prefixes with the most keys")).to_contain_text("other/")
    look.page.get_by_role("button", name="Log out").click()
    expect(look.page.get_by_role("alert")).to_contain_text("user name is empty")


def a_user_with_prefixes_needs_no_other_permission(look):
    members = look.members
    own, foreign = (members.ask("m1", "lease/grant", {"TTL": "900"})["ID"] for _ in range(2))
    members.put("app/mine", "a pearl", lease=own)
    members.put("load/mine", "no match")
    members.put("apq/foreign", "a pearl", lease=foreign)
    look.enter("app", cluster.APP_PASSWORD)
    look.go("keys")
    expect(look.page.get_by_role("treeitem").locator(".name")).to_have_text(["app/", "load/"])
    look.press("New key")
    expect(look.dialog.get_by_label("Key", exact=True)).to_have_value("app/")
    look.refused("Create", "permission denied", {"Key": "apq/new"})
    look.submit("Create", {"Key": "app/new", "Value": "made"})
    assert members.get("app/new") == b"made"
    look.go("keys?q=pearl")
    expect(look.page.get_by_text("1 match in")).to_be_visible()
    expect(look.row("Matches", "pearl")).to_contain_text("app/mine")
    look.go("watches?prefix=")
    expect(look.page.get_by_text("Watching from revision")).to_be_visible()
    for key in ("apq/event", "app/event", "load/event"):
        members.put(key, "event")
    expect(look.row("Events", "/event")).to_have_count(2)
    look.go("leases")
    expect(look.row("Leases", f"{int(own):x}")).to_contain_text("app/mine")
    expect(look.row("Leases", f"{int(foreign):x}")).to_have_count(0)
    look.go("users")
    expect(look.page.get_by_role("region", name="Your permissions")).to_contain_text("prefix load/")
    for view, text, button in (("members", "m3", "Remove"), ("maintenance", "role root", "Download snapshot")):
        look.go(view)
        expect(look.page.locator("main")).to_contain_text(text)
        expect(look.page.get_by_role("button", name=button)).to_have_count(0)
    look.go("keys?prefix=ap")
    look.press("Delete keys")
    look.submit("Delete", {"Type the number of keys to confirm": str(len(members.keys_of("app/")))})
    assert members.keys_of("ap") == ["apq/event", "apq/foreign"]


def root_manages_users_and_roles(look):
    def auth(path, **body):
        return look.members.ask("m1", f"auth/{path}", body)

    look.enter("root", cluster.ROOT_PASSWORD)
    look.go("users")
    look.press("Add role")
    look.submit("Add", {"Name": "billing"})
    role, user = look.row("Roles", "billing"), look.row("Users", "carol")
    look.press("Grant", role)
    look.dialog.get_by_label("Access").select_option("read")
    look.submit("Grant", {"Key or prefix": "bills/"})
    assert auth("role/get", role="billing")["perm"] == [{"key": encoded("bills/"), "range_end": encoded("bills0")}]
    expect(role).to_contain_text("read prefix bills/")
    look.press("Add user")
    look.dialog.get_by_label("billing").check()
    look.refused("Add", "passwords differ", {"Name": "carol", "Password": "one", "Repeat the password": "two"})
    look.submit("Add", {"Repeat the password": "one"})
    assert auth("user/get", name="carol")["roles"] == ["billing"]
    look.press("Password", user)
    look.submit("Change", {"Password": "new", "Repeat the password": "new"})
    assert auth("authenticate", name="carol", password="new")["token"]
    look.press("Roles", user)
    look.dialog.get_by_label("billing").uncheck()
    look.dialog.get_by_label("app", exact=True).check()
    look.submit("Apply")
    assert auth("user/get", name="carol")["roles"] == ["app"]
    look.picture("users")
    look.press("Revoke", role)
    look.submit("Revoke")
    assert "perm" not in auth("role/get", role="billing")
    for row in (user, role):
        look.press("Delete", row)
        look.submit("Delete")
    assert "carol" not in auth("user/list")["users"] and "billing" not in auth("role/list")["roles"]


def a_canceled_login_keeps_no_password(look):
    look.press("Log in")
    look.dialog.get_by_label("Password").fill("typed")
    look.press("Cancel")
    expect(look.page.locator("#login-password")).to_have_value("")


def a_login_that_ends_during_a_change_of_roles_lists_the_rest(look):
    def auth(path, **body):
        return look.members.ask("m1", f"auth/{path}", body)

    auth("user/add", name="dave", options={"no_password": True})
    auth("user/grant", user="dave", role="root")
    look.enter("root", cluster.ROOT_PASSWORD)
    look.go("users")
    # A member with signed tokens responds like this after any change.
    error = {"code": 3, "message": "etcdserver: revision of auth store is old"}
    look.page.route("**/v3/auth/user/grant", lambda route: route.fulfill(status=400, json=error))
    look.press("Roles", look.row("Users", "dave"))
    look.dialog.get_by_label("app", exact=True).check()
    look.dialog.get_by_label("root", exact=True).uncheck()
    look.press("Apply")
    expect(look.page.locator("#notice")).to_contain_text("Not applied to dave: grant app.")
    assert "roles" not in auth("user/get", name="dave")
    auth("user/delete", name="dave")


def the_token_is_not_sent_to_the_leader(look):
    look.members.move_leader("m2")
    look.enter("root", cluster.ROOT_PASSWORD)
    look.go("members")
    expect(look.row("Membership", "m2").locator("td[data-name=Role]")).to_have_text("leader")
    look.press("Make leader", look.row("Membership", "m1"))
    look.dialog.get_by_role("link").click()
    look.page.wait_for_url(f"{look.members.urls['m2']}/ui#members")
    look.enter("root", cluster.ROOT_PASSWORD)
    look.press("Make leader", look.row("Membership", "m1"))
    look.submit("Move leadership")
    look.members.until("m1 leads", lambda: look.members.leader() == "m1")


def root_disables_and_enables_authentication(look):
    look.enter("root", cluster.ROOT_PASSWORD)
    look.go("users")
    look.press("Disable authentication")
    look.submit("Disable", {"Type disable to confirm": "disable"})
    expect(look.page.locator("header")).to_contain_text("no authentication")
    look.press("Enable authentication")
    look.submit("Enable", {"Type enable to confirm": "enable"})
    look.members.token = None
    look.go("keys")
    expect(look.page.get_by_role("alert")).to_have_text("etcdserver: user name is empty")

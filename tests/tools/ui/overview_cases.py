"""Cases for the overview, and for the way in which the page reaches the members."""

import json
import re

from playwright.sync_api import expect


def figure(look, name):
    return look.page.locator("dl div", has=look.page.get_by_text(name, exact=True)).locator("dd").inner_text()


def status(members, member):
    return members.ask(member, "maintenance/status", {})


def members_are_listed_with_their_figures(look):
    rows = look.page.get_by_role("table", name="Members").locator("tbody tr")
    expect(rows).to_have_count(3)
    expect(rows.filter(has_text="healthy")).to_have_count(3)
    leader = look.members.until("a leader", look.members.leader)
    expect(rows.filter(has_text="leader")).to_contain_text(leader)
    assert figure(look, "Leader") == leader
    said = status(look.members, "m1")
    assert figure(look, "Term") == said["header"]["raft_term"]
    expect(rows.first).to_contain_text(said["version"])
    assert int(figure(look, "Keys").replace(",", "")) > 0
    expect(look.page.locator("header")).to_contain_text("3 members, healthy")


def repairs_and_refills_are_shown(look):
    rows = look.page.get_by_role("table", name="Members").locator("tbody tr")
    expect(rows.filter(has_text=" ago")).to_have_count(3)

    def as_repaired(route):
        response = route.fetch()
        pattern = r"(?m)^(fated_member_(?:refilling|repairs_last_hour\{.*\})) 0$"
        route.fulfill(response=response, body=re.sub(pattern, r"\1 1", response.text()))

    look.page.route("**/metrics", as_repaired)
    try:
        expect(look.page.get_by_text("has needed 1 repair in the last hour")).to_have_count(3)
        expect(rows.filter(has_text="refilling, does not vote")).to_have_count(2)
    finally:
        look.page.unroute_all(behavior="ignoreErrors")


def plots_have_a_line_for_each_member(look):
    plots = look.page.locator(".plot svg")
    expect(plots).to_have_count(9)
    for number in range(9):
        for line in range(3):
            path = plots.nth(number).locator("path").nth(line)
            if number not in (2, 4):  # not every member has had events and reads
                expect(path).to_have_attribute("d", re.compile("M.*L"), timeout=60_000)
    said = plots.first.get_attribute("aria-label")
    assert re.match(r"Reads a second\. m1: [\d.]+k?, m2: .*, m3: ", said), said
    box = plots.first.bounding_box()
    look.page.mouse.move(box["x"] + box["width"] * 0.9, box["y"] + 20)
    expect(look.page.locator(".plot .times").first).to_contain_text(re.compile(r"\d:\d\d:\d\d"))


def plots_begin_before_the_page_is_opened(look):
    def samples():
        return len(look.page.request.get(f"{look.members.urls['m1']}/debug/history").json()["ages_ms"])

    look.members.until("five samples", lambda: samples() >= 5)
    look.reset()
    memory = look.page.locator(".plot", has_text="Memory").locator("svg path").first
    first_drawing = memory.get_attribute("d")
    assert len(re.findall("[ML]", first_drawing)) >= 5, first_drawing


def causes_of_slow_calls_are_shown(look):
    leader = look.members.until("a leader", look.members.leader)
    leader_id = f"{int(status(look.members, leader)['header']['member_id']):x}"
    group = {"cause": "quorum", "advice": "Check the disk.", "slowest_member": leader_id, "method": "Put"}
    report = {"groups": [{**group, "calls": 1234, "longest_seconds": 1.5}]}

    def as_slow(route):
        route.fulfill(response=route.fetch(), body=json.dumps(report))

    look.page.route("**/debug/slow-calls*", as_slow)
    try:
        rows = look.row("Slow calls of the last ten minutes", "Check the disk.")
        expect(rows).to_have_count(3)
        expect(rows.first).to_contain_text(re.compile(f"Put.*quorum.*{leader}.*1,234"))
        look.picture("slow-calls")
    finally:
        look.page.unroute_all(behavior="ignoreErrors")


def only_members_are_asked(look):
    expect(look.page.get_by_role("table", name="Members").locator("tbody tr")).to_have_count(3)
    expect(look.page.locator("header")).to_contain_text("3 members, healthy")
    hosts = {request.url.split("/")[2] for request in look.requests if not request.url.startswith("data:")}
    assert hosts == {url.split("/")[2] for url in look.members.urls.values()}, hosts


def the_page_comes_with_its_policy_and_is_kept(look):
    address = f"{look.members.urls['m1']}/ui"
    first = look.page.request.get(address).headers
    policy = first["content-security-policy"]
    assert "script-src 'self';" in policy and "unsafe" not in policy, policy
    assert "frame-ancestors 'none'" in policy and "127.0.0.1" not in policy, policy
    again = look.page.request.get(address, headers={"If-None-Match": first["etag"]})
    assert (again.status, again.body()) == (304, b"")
    assert look.page.request.get(f"{address}/").url == address
    # Simulates an attempt to inject markup. The browser's policy rejects it, so the page does not
    # even contain the text.
    refused = look.page.evaluate("try { document.body.innerHTML = '<b>x</b>'; 'taken' } catch (e) { 'refused' }")
    assert refused == "refused"
    assert look.complaints, "the browser tells of it"
    look.complaints.clear()


def a_member_that_is_down_is_told_and_the_others_stay(look):
    rows = look.page.get_by_role("table", name="Members").locator("tbody tr")
    expect(rows.filter(has_text="healthy")).to_have_count(3)
    look.members.members["m3"].end()
    try:
        expect(rows.filter(has_text="m3")).to_contain_text("not connected to m1")
        expect(rows.filter(has_text="m3")).to_contain_text("Its own figures cannot be read")
        expect(rows.filter(has_text="healthy")).to_have_count(2)
        expect(look.page.locator("header")).to_contain_text("2 of 3 members known to be healthy")
    finally:
        look.members.members["m3"].start()
        look.members.until_all_answer()
    expect(rows.filter(has_text="healthy")).to_have_count(3, timeout=60_000)


def behind_proxies_it_says_what_it_shows(look):
    members = look.members
    members.put("p/key", "value")
    for kind, said in (("gateway", "3 members, healthy"), ("grpc-proxy", "behind a proxy, healthy")):
        [address] = members.put_before(members.binary, kind)
        try:
            look.open(address)
            expect(look.page.locator("header")).to_contain_text(said, timeout=60_000)
            look.show("p/key", prefix="p/")
            expect(look.detail.locator("pre")).to_have_text("value")
            expect(look.detail).to_contain_text(re.compile(r"Created at revision \d"))
        finally:
            members.proxy.end()
            members.proxy = None


def versions_are_those_of_the_members(look):
    def cell(member):
        return look.row("Members", member).locator("td[data-name=Version]")

    for member, url in look.members.urls.items():
        reported = look.page.request.get(f"{url}/version").json()
        expect(cell(member)).to_contain_text(reported.get("fated", "–"))
        if reported.get("fatedcommit", "unknown") != "unknown":
            expect(cell(member)).to_contain_text(reported["fatedcommit"])
    # A cluster during an upgrade, in which the last member reports no version of its own.
    bodies = [{"fated": "9.1.0", "fatedcommit": "abc1234"}, {"fated": "9.0.0", "fatedcommit": "unknown"}, {}]
    for url, body in zip(look.members.urls.values(), bodies, strict=True):
        response = {"body": json.dumps(body), "headers": {"access-control-allow-origin": "*"}}
        look.page.route(f"{url}/version", lambda route, _, response=response: route.fulfill(**response))
    look.page.reload()
    expect(look.page.get_by_role("heading", level=1)).to_have_text("fated 9.1.0 (abc1234)")
    for member, text in (("m1", "9.1.0 (abc1234)"), ("m2", "9.0.0"), ("m3", "–")):
        expect(cell(member)).to_have_text(text)


def members_are_read_at_the_host_name_of_the_page(look):
    """The advertised addresses fail, as they do with a certificate for `localhost` only."""
    look.page.route(re.compile(r"//127\.0\.0\.1:"), lambda route: route.abort())
    look.open(look.members.urls["m1"].replace("127.0.0.1", "localhost"))
    expect(look.page.locator("header")).to_contain_text("3 members, healthy")


def a_certificate_for_one_member_is_enough(look):
    """The browser verifies certificates, and trusts only that of m1."""
    members = look.members
    for name in ("m2", "m3"):
        members.restart(name, "--cert-file=proxy.crt", "--key-file=proxy.key")
    members.move_leader("m2")
    look.page.reload()
    expect(look.page.locator("header")).to_contain_text("3 members, connected")
    expect(look.row("Members", "does not trust its certificate")).to_have_count(2)
    look.go("keys")
    look.press("New key")
    look.submit("Create", {"Key": "certificate/key", "Value": "written"})
    assert members.get("certificate/key") == b"written"
    look.go("members")
    expect(look.row("Membership", "m2")).to_contain_text(re.compile(r"leader\s*connected"))
    look.press("Make leader", look.row("Membership", "m3"))
    expect(look.dialog.get_by_role("link")).to_have_attribute("href", f"{members.urls['m2']}/ui#members")


a_certificate_for_one_member_is_enough.options = {"ignore_https_errors": False}

"""Cases of report.py. Those named `view_*` need the simulator."""

import json
import random
import re

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect

CASES = []
MS = 1_000_000
# Seed whose plan has three members and no membership changes.
SEED = 5
# Returns the middle of the first horizontal stretch of canvas pixels with a color of the theme.
FIND_COLOR = """([name, length]) => {
  const canvas = document.querySelector("canvas");
  const color = parseInt(getComputedStyle(canvas).getPropertyValue(`--${name}`).slice(1), 16);
  const { data, width } = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height);
  const pixels = new DataView(data.buffer);
  for (let at = 0, found = 0; at < data.length / 4; at++) {
    found = pixels.getUint32(4 * at) >>> 8 === color ? found + 1 : 0;
    if (found === length) return { x: (at % width) - length / 2, y: Math.floor(at / width) + 4 };
  }
}"""


def case(function):
    CASES.append(function)
    return function


def operation(number, client, request, reply, revision):
    outcome = {"ok": {"header": {"revision": revision, "raft_term": 2}, "reply": reply}}
    fields = {"id": number, "client": client, "endpoint": f"m{client % 3}", "request": request}
    return {"op": {**fields, "call": number * MS, "ret": number * MS + MS // 2, "outcome": outcome}}


def put(number, client, key, value):
    return operation(number, client, {"put": {"key": key, "value": value}}, {"put": {}}, number + 1)


def many_puts(count):
    draw = random.Random(1).randrange
    for number in range(1, count + 1):
        record = put(number, draw(16), f"key/{draw(1000)}", f"value {number}")
        record["op"]["call"] += draw(MS // 4)
        record["op"]["ret"] += draw(MS // 4)
        yield record


def stale_read():
    old = {"key": "job/a", "value": "old", "create_revision": 2, "mod_revision": 2, "version": 1}
    read = {"range": {"key": "job/", "range_end": "job0"}}
    return [
        put(1, 1, "job/a", "old"),
        put(2, 2, "other", "unrelated"),
        put(3, 4, "job/a", "new"),
        operation(4, 3, read, {"range": {"kvs": [old], "count": 1}}, 4),
    ]


def lines(page):
    return page.locator("[role=option]")


def expect_lines(page, *parts):
    expect(lines(page)).to_have_text([re.compile(re.escape(part)) for part in parts])


def find_color(page, name, length=8):
    return page.wait_for_function(FIND_COLOR, arg=[name, length]).json_value()


def period(page):
    return [float(time) for time in re.findall(r"[\d.]+", page.inner_text("#range"))]


@case
def check_violation_is_shown_with_the_events_on_its_keys(reports):
    page = reports.check(stale_read(), status=1)
    expect(page.locator(".findings .violation").first).to_contain_text("Linearizable")
    expect_lines(page, '= "old"', '= "new"', 'range "job/"')
    expect(lines(page).last).to_have_class("violation")
    expect(page.locator(".detail")).to_contain_text("mod_revision: 2")
    find_color(page, "violation")
    page.uncheck(".only")
    expect(lines(page)).to_have_count(4)


@case
def check_filters_combine(reports):
    page = reports.check(stale_read(), status=1)
    page.fill("#key", "oth*")
    expect_lines(page, "unrelated")
    page.fill("#key", "oth")
    expect(lines(page)).to_have_count(0)
    page.fill("#key", "job/a")
    expect_lines(page, "old", "new", "range")
    page.select_option("#member", "m1")
    expect_lines(page, "old", "new")
    page.select_option("#client", "client 4")
    expect_lines(page, "new")
    page.uncheck("#calls")
    expect(lines(page)).to_have_count(0)


@case
def check_pointer_selects_zooms_and_moves(reports):
    page = reports.check(stale_read()[:3])
    expect(page.locator(".verdict")).to_have_text("no violation")
    page.click("canvas", position=find_color(page, "succeeded"))
    expect(page.locator(".detail")).to_contain_text('value: "old"')
    lines(page).last.click()
    expect(page.locator(".detail")).to_contain_text("m1 (term 2, revision 2)")
    whole = period(page)
    page.click("#zoom-in")
    half = period(page)
    assert whole[0] < half[0] < half[1] < whole[1], (whole, half)
    ends = {"source_position": {"x": 600, "y": 40}, "target_position": {"x": 400, "y": 40}}
    page.drag_and_drop("canvas", "canvas", **ends)
    assert period(page)[0] > half[0]


@case
def check_keyboard_reaches_every_event(reports):
    page = reports.check(many_puts(1500))
    page.keyboard.press("Shift+Tab")
    page.keyboard.press("Shift+Tab")
    expect(page.locator(".list")).to_be_focused()
    selected = page.locator("[aria-selected=true]")
    for key, number in [("End", 1500), ("ArrowUp", 1499), ("Home", 1), ("ArrowDown", 2)]:
        page.keyboard.press(key)
        expect(selected).to_have_attribute("aria-posinset", str(number))
        expect(selected).to_be_in_viewport()
        expect(page.locator(".detail")).to_contain_text(f'"value {number}"')
    assert page.get_attribute(".list", "aria-activedescendant") == selected.get_attribute("id")
    page.keyboard.press("Enter")
    start, end = period(page)
    assert 0.001 < start < end < 0.004, (start, end)
    page.keyboard.press("ArrowRight")
    assert period(page)[0] > start
    page.hover(".list")
    page.mouse.wheel(0, 100_000)
    expect(lines(page).last).to_contain_text("value 1500")


@case
def check_markup_bytes_and_large_ids_are_shown_as_text(reports):
    text, lease = "--></script><mark>&amp;é</mark><!--", {"id": 2**62 + 1, "ttl": 60}
    first = put(1, 1, text, {"base64": "/wA="})
    first["op"]["endpoint"] = text
    page = reports.check(
        [first, operation(2, 1, {"lease_grant": lease}, {"lease_grant": lease}, 2)]
    )
    expect_lines(page, text, str(lease["id"]))
    lines(page).first.click()
    expect(page.locator(".detail")).to_contain_text("/wA=")
    expect(page.locator("mark")).to_have_count(0)
    page.fill("#key", f"lease {lease['id']}")
    expect_lines(page, "lease_grant")


@case
def check_empty_history_opens(reports):
    expect(reports.check([{"meta": {"version": 1}}]).locator(".count")).to_have_text("0 of 0")


@case
def check_both_themes_are_accessible(reports):
    page = reports.check(stale_read(), status=1)
    expect(lines(page)).to_have_count(3)
    for scheme in ["dark", "light"]:
        page.emulate_media(color_scheme=scheme)
        expect(page.locator("html")).to_have_css("color-scheme", scheme)
        find_color(page, "succeeded")
        found = Axe().run(page).response["violations"]
        assert not found, [(scheme, one["help"], one["nodes"][0]["target"]) for one in found]
    page.click("#theme")
    expect(page.locator("html")).to_have_css("color-scheme", "dark")


@case
def chaos_report_leads_with_the_failure_of_the_program(reports):
    fated, ctl = (reports.options.fatedutl.with_name(name) for name in ("fated", "fatedctl"))
    fault = {"fault": "lost-response", "at": "put", "key": "*", "nth": 1}
    schedule = reports.directory / "schedule.json"
    schedule.write_text(json.dumps({"version": 1, "faults": [fault]}))
    put = f"{ctl} --dial-timeout 60s --command-timeout 60s put"
    # A line has the time at which it is read. Directly before the exit, that can be after the end.
    script = f"echo 'two \x1b jobs\u202e'; {put} q/1 job || {put} q/2 job; {put} 'a\u202eb' v; exit 3"
    flags = ["--schedule", schedule, "--report", reports.file]
    assert "two \x1b jobs" in reports.execute([fated, "chaos", *flags, "--", "sh", "-c", script], 3).stdout
    page = reports.open()
    verdicts = ["program failed: exit code 3, 1 warning", "store: no violation"]
    expect(page.locator(".verdict")).to_have_text(verdicts)
    expect(page.locator(".passed")).to_have_count(0)
    expect(page.locator(".program p")).to_contain_text("the response to the first put is lost")
    expect(page.locator(".program pre")).to_contain_text("two \\x1b jobs\\u{202e}")
    expect(page.locator(".findings b")).to_have_text("unsafe retry")
    expect(page.locator("#client option").last).to_have_text(re.compile(r"fatedctl \d+ #1"))
    page.uncheck(".only")
    lines(page).first.click()
    page.keyboard.press("End")
    expect(lines(page).last).to_contain_text("end exit code 3")
    page.fill("#key", "a*")
    expect(lines(page).last).to_contain_text("a\\u{202e}b")
    assert not re.search("[\x1b\u202e]", page.inner_text("body"))
    found = Axe().run(page).response["violations"]
    assert not found, [(one["help"], one["nodes"][0]["target"]) for one in found]


def short_plan(reports, name, faults):
    plan = json.loads(reports.sim("plan", SEED).stdout)
    plan.update(faults=faults, faults_ms=8000, ends_early=True)
    file = reports.directory / name
    file.write_text(json.dumps(plan))
    return file


@case
def view_shows_roles_faults_and_the_first_difference(reports):
    kill = {"at_ms": 2000, "for_ms": 3000, "kind": {"Kill": {"target": {"Member": 0}}}}
    killed, calm = short_plan(reports, "killed", [kill]), short_plan(reports, "calm", [])
    page = reports.view(killed, "--against", calm)
    expect(page.locator("h2")).to_have_text([str(killed), str(calm)])
    expect(page.locator("#status")).to_contain_text("first differ")
    expect(page.locator("[aria-selected=true]")).to_have_count(2)
    expect(page.locator(".detail").first).to_contain_text(re.compile("Kill.* for 3 s"))
    page.click("#fit")
    for color in ["leader", "follower", "down", "fault"]:
        find_color(page, color)
    for layer in ["calls", "steps", "messages"]:
        page.uncheck(f"#{layer}")
    expect_lines(page, "Kill")
    page.check("#messages")
    page.locator("canvas").first.click(position=find_color(page, "message"))
    expect(page.locator(".detail").first).to_contain_text(
        re.compile(r"with m\d.*link: ", re.DOTALL)
    )


@case
def view_command_of_a_failure_marks_the_guarantee(reports):
    plan = reports.directory / "planted"
    plan.write_text(reports.sim("mutants", "ack-before-sync", "--plan", "--from", 1).stdout)
    failure = reports.sim("replay", plan, status=1).stderr
    assert re.search(r" t\d+ +c\d+ +a\d+ +d\d+ +r\d+ +<- Append\w* peer=\w+ term=", failure), (
        failure
    )
    page = reports.view(re.search(r"view: +cargo sim view (.*)", failure)[1], status=1)
    expect(page.locator(".findings b")).to_have_text(re.search("broken: (.*)", failure)[1])
    expect(page.locator("[role=option].violation").first).to_be_visible()
    page = reports.view(plan, "--against", plan, status=1)
    expect(page.locator("#status")).to_have_text("The runs are equal.")


@case
def view_rejects_missing_files(reports):
    missing = reports.directory / "missing" / "file"
    for arguments in [[missing], [1, "--against", missing], [1, "--out", missing]]:
        assert str(missing) in reports.sim("view", *arguments, status=2).stderr

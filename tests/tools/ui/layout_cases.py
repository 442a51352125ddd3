"""Cases for the keyboard, phones, the dark scheme and accessibility."""

import json

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect
from value_cases import deployment

LONG = "p/" + "long" * 80
CONFIG = "/config/payments/production"
DEPLOYMENT = "/registry/deployments/shop/web"
# The schemes differ only in their colors.
CHECK = """async (scheme) => {
    const rules = scheme === "dark" ? { runOnly: ["color-contrast"] } : {};
    return (await axe.run({ resultTypes: ["violations"], ...rules })).violations;
}"""


def write_examples(members):
    """Writes keys as an application and Kubernetes would, once."""
    if members.get(CONFIG):
        return
    settings = {"database": {"host": "db.internal", "pool": 20}, "retries": 3, "currencies": ["EUR", "USD"]}
    for pool in (10, 20, 40):
        settings["database"]["pool"] = pool
        members.put(CONFIG, json.dumps(settings))
    others = ["/config/payments/staging", "/config/search/production", "/flags/checkout", "/flags/new-search"]
    members.put_all(dict.fromkeys(others, "{}") | {LONG: "x" * 3000, DEPLOYMENT: deployment(3)})
    lease = members.ask("m1", "lease/grant", {"TTL": "3600"})["ID"]
    for number in range(3):
        members.put(f"/services/api/10.0.0.{number + 1}", "8080", lease=lease)


def _visit_views(look):
    """Opens each view and a dialog, and yields its name once it has its content."""
    write_examples(look.members)
    for name, view, text in (
        ("overview", "overview", "follower"),
        ("tree", "keys?prefix=/", "services/"),
        ("key", f"keys?prefix=/&key={CONFIG}", "Changes"),
        ("kubernetes", f"keys?prefix=/&view=list&key={DEPLOYMENT}", "nginx"),
        ("long", f"keys?prefix=p/&key={LONG}", "xxxx"),
        ("watches", "watches?prefix=load/", "Changes"),
        ("leases", "leases", "Revoke"),
        ("members", "members", "Remove"),
        ("users", "users", "Add role"),
        ("maintenance", "maintenance", "No alarm"),
    ):
        look.go(view)
        expect(look.page.locator("main")).to_contain_text(text)
        if name == "watches":
            look.press("Stop")
        yield name
    look.go("keys")
    look.press("New key")
    yield "dialog"


def every_view_fits_a_phone(look):
    for name in _visit_views(look):
        look.picture(f"phone-{name}")
        excess = look.page.evaluate("document.documentElement.scrollWidth - document.documentElement.clientWidth")
        assert excess == 0, f"{name} is {excess} pixels too wide"
    look.press("Cancel")
    look.go("keys?prefix=/flags/")
    tree = look.page.get_by_role("tree")
    tree.get_by_text("checkout").tap()
    expect(look.detail.locator("pre")).to_be_in_viewport()
    expect(tree).to_be_hidden()
    look.detail.get_by_role("button", name="Close").tap()
    expect(tree).to_be_in_viewport()


every_view_fits_a_phone.options = {"viewport": {"width": 390, "height": 800}, "has_touch": True}


def every_view_is_accessible_in_light_and_dark(look):
    look.page.evaluate(Axe().axe_script)
    for name in _visit_views(look):
        if name in ("tree", "long"):  # the view "key" has the same elements
            continue
        # All views share their colors, so the dark scheme needs only some.
        for scheme in ("dark", "light") if name in ("overview", "key", "watches", "dialog") else ("light",):
            look.page.emulate_media(color_scheme=scheme)
            red = look.page.evaluate("parseInt(getComputedStyle(document.body).backgroundColor.slice(4))")
            assert (red < 64) == (scheme == "dark"), (scheme, red)
            look.picture(f"{scheme}-{name}")
            found = look.page.evaluate(CHECK, scheme)
            assert not found, [(name, scheme, one["help"], one["nodes"][0]["html"]) for one in found]


def keys_are_managed_with_the_keyboard(look):
    look.members.put_all({"k/a/1": "one", "k/a/2": "two", "k/b": "three"})
    keyboard, focused = look.page.keyboard, look.page.locator(":focus")
    value = look.detail.locator("pre")

    def press(*keys):
        for key in keys:
            keyboard.press(key)

    press("2")
    expect(look.page.get_by_role("tree")).to_be_visible()
    press("p", "k", "/", "Enter")
    expect(look.page.get_by_role("treeitem")).to_have_text(["a/2", "b"])
    press("Escape", "t", "ArrowRight")
    expect(focused).to_have_attribute("aria-expanded", "true")
    press("ArrowDown", "ArrowDown", "Enter")
    expect(value).to_have_text("two")
    press("ArrowLeft")
    expect(focused).to_have_text("a/2")
    press("End", "Enter")
    expect(value).to_have_text("three")
    press("e", "Control+a", "4", "Control+Enter")
    expect(value).to_have_text("4")
    press("m", "2", "Enter")
    expect(look.detail.get_by_role("heading", level=2)).to_have_text("k/b2")
    expect(value).to_have_text("4")
    press("d")
    expect(focused).to_have_text("Cancel")
    press("Tab", "Enter")
    expect(look.detail).to_contain_text("The key does not exist")
    press("n", "c", "Enter")
    expect(look.detail.get_by_role("heading", level=2)).to_have_text("k/c")
    assert look.members.keys_of("k/") == ["k/a/1", "k/a/2", "k/c"]
    press("?")
    expect(look.dialog).to_contain_text("Keyboard shortcuts")
    press("Escape")
    expect(look.dialog).to_be_hidden()
    press("/", "t", "w", "o", "Enter")
    expect(look.row("Matches", "two")).to_contain_text("k/a/2")

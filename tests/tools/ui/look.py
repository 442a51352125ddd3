#!/usr/bin/env python3
"""Tests /ui in a real browser, on three members with TLS, without and with authentication.

Prints `ok NAME` or `FAIL NAME: reason` for each case. The last line is `N passed, M failed`, and the
exit code is 1 if a case failed. A failure saves a screenshot in the directory of --pictures.

A case is a public function of a module `*_cases.py` whose only parameter is `look`.
It gets a freshly loaded page on member m1.
"""

import argparse
import contextlib
import inspect
import os
import pathlib
import re
import shutil
import signal
import sys
import tempfile
import time
import traceback
import urllib.parse
import urllib.request

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parents[2]
TOOLS = pathlib.Path(os.environ.get("FATED_UI_DIR", ROOT / "target" / "ui"))
PYTHON = TOOLS / "venv" / "bin" / "python"
if PYTHON.exists() and pathlib.Path(sys.prefix).resolve() != (TOOLS / "venv").resolve():
    os.execv(PYTHON, [str(PYTHON), __file__, *sys.argv[1:]])

import cluster_cases
import key_cases
import layout_cases
import overview_cases
import user_cases
import value_cases
from members import Load, Members, cluster
from playwright.sync_api import Error, expect, sync_playwright

# Members may respond slowly while other tests run.
WAIT_MS = 30_000
expect.set_options(timeout=WAIT_MS)

SOURCE = ROOT / "src" / "server" / "api" / "http" / "ui"
KINDS = {".html": "text/html", ".css": "text/css", ".js": "text/javascript"}
NAVIGATE = """view => new Promise((resolve) => {
    history.replaceState(null, "", "#none");
    addEventListener("hashchange", () => resolve(), { once: true });
    location.hash = view;
})"""
DIALOG_ERRORS = """button => {
    const alerts = button.closest("dialog[open]")?.querySelectorAll("[role=alert]");
    return alerts && [...alerts].map((alert) => alert.textContent);
}"""
# Disables Chromium's own network requests.
ARGUMENTS = [
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-quic",
    "--disable-sync",
    "--no-first-run",
]


class Look:
    """A browser page on one member, with its requests and errors."""

    def __init__(self, browser, members, source=False, gallery=None, **options):
        self.gallery = gallery
        self.members, self.requests, self.complaints = members, [], []
        self.context = browser.new_context(**{"ignore_https_errors": True, "accept_downloads": True, **options})
        self.page = self.context.new_page()
        self.page.set_default_timeout(WAIT_MS)
        self.page.on("request", self.requests.append)
        self.page.on("pageerror", lambda error: self.complaints.append(str(error)))
        self.page.on("console", self.on_console)
        self.source = source
        self.reset()

    def reset(self):
        """Loads the page again, which discards all its state."""
        self.page.goto("about:blank")
        self.page.unroute_all(behavior="ignoreErrors")
        self.requests.clear()
        if self.source:
            self.page.route(re.compile(r":\d+/ui\b"), self.from_source)
        self.open(self.members.urls["m1"])

    def open(self, address):
        self.page.goto(f"{address}/ui")

    def on_console(self, message):
        # The page itself reports unreachable members, so this browser message is expected.
        if message.type == "error" and "Failed to load resource" not in message.text:
            self.complaints.append(message.text)

    def from_source(self, route):
        """Serves the files from the source tree, for development without building the server."""
        name = route.request.url.split("#")[0].split("/ui", 1)[1].lstrip("/") or "index.html"
        path = SOURCE / name
        headers = {"content-type": KINDS[path.suffix]}
        if name == "index.html":
            headers["content-security-policy"] = self.policy(route.request.url)
        route.fulfill(body=path.read_bytes(), headers=headers)

    def policy(self, url):
        with urllib.request.urlopen(url, context=self.members.trusted) as response:
            return response.headers["content-security-policy"]

    def go(self, view):
        """Opens a view, and returns when the page has handled the new URL."""
        self.page.evaluate(NAVIGATE, view)

    def show(self, key, **options):
        """Opens a key by its URL, as a link does."""
        self.go(f"keys?{urllib.parse.urlencode({'key': typed(key), **options})}")
        expect(self.detail.locator("h3", has_text="History")).to_be_visible()

    def log_in(self, name, password):
        self.page.get_by_role("button", name="Log in").click()
        dialog = self.page.get_by_role("dialog")
        dialog.get_by_label("User").fill(name)
        dialog.get_by_label("Password").fill(password)
        dialog.get_by_role("button", name="Log in").click()
        return dialog

    def enter(self, name, password):
        """Logs in and waits for the session."""
        expect(self.log_in(name, password)).to_be_hidden()

    def press(self, name, within=None):
        (within or self.page).get_by_role("button", name=name, exact=True).click()

    def row(self, table, text):
        return self.page.get_by_role("table", name=table).locator("tbody tr", has_text=text)

    def value(self):
        return self.detail.locator("pre").inner_text()

    def differences(self):
        """Returns the removed and added lines that the page shows."""
        lines = self.page.get_by_role("group", name="Differences").locator(".removed, .added")
        expect(lines.first).to_be_visible()
        return lines.all_text_contents()

    def send(self, action, fields):
        """Fills the fields of the dialog by their labels and submits it. Returns its error, if any."""
        for label, text in (fields or {}).items():
            self.dialog.get_by_label(label, exact=True).fill(text)
        button = self.dialog.get_by_role("button", name=action, exact=True).element_handle()
        button.click()
        self.page.wait_for_function("button => !button.ariaDisabled", arg=button)
        errors = button.evaluate(DIALOG_ERRORS)
        return None if errors is None else " ".join(errors) or "the dialog stays open"

    def submit(self, action, fields=None):
        error = self.send(action, fields)
        assert error is None, error

    def refused(self, action, reason, fields=None):
        error = self.send(action, fields)
        assert error and reason in error, f"expected {reason!r}, got {error!r}"

    def submit_until_accepted(self, action, fields=None):
        """Repeats a membership change, which the cluster rejects until its members are in contact."""
        end = time.monotonic() + 90
        while error := self.send(action, fields):
            assert time.monotonic() < end, error
            self.page.wait_for_timeout(500)

    def picture(self, name):
        if self.gallery:
            self.page.screenshot(path=self.gallery / f"{name}.png")

    @property
    def dialog(self):
        return self.page.get_by_role("dialog")

    @property
    def detail(self):
        return self.page.get_by_role("region", name="The chosen key")

    def close(self):
        self.context.close()


def typed(key):
    """Returns a key in the notation of the page's text fields."""
    if isinstance(key, str):
        return key.replace("\\", "\\\\")
    return "".join(f"\\x{byte:02x}" for byte in key)


class Run:
    def __init__(self, options, browser, members):
        self.options, self.browser, self.members = options, browser, members
        self.passed, self.failed = 0, 0
        # Page of the last case, if the next one can use it. A new page costs more than most cases.
        self.spare = None

    def all(self, group):
        for case in group:
            if self.options.only and not any(part in case.__name__ for part in self.options.only):
                continue
            self.one(case)

    def one(self, case):
        name, began = case.__name__.replace("_", " "), time.monotonic()
        look, settings = None, getattr(case, "options", {})
        try:
            if self.spare and not settings:
                look, self.spare = self.spare, None
                look.reset()
            else:
                self.spare = self.spare and self.spare.close()
                look = Look(self.browser, self.members, self.options.source, self.options.gallery, **settings)
            case(look)
            assert not look.complaints, f"the browser reports errors: {look.complaints}"
            print(f"ok {name} ({time.monotonic() - began:.1f} s)", flush=True)
            self.passed += 1
            if not settings:
                look, self.spare = None, look
        except (AssertionError, Error, cluster.Broken, OSError, ValueError, KeyError) as error:
            self.failed += 1
            print(f"FAIL {name}: {error}", *(look.complaints if look else []), flush=True)
            if self.options.trace:
                traceback.print_exc()
            self.picture(look, case.__name__)
        finally:
            if look:
                look.close()

    def picture(self, look, name):
        if look and self.options.pictures:
            self.options.pictures.mkdir(parents=True, exist_ok=True)
            with contextlib.suppress(Error):
                look.page.screenshot(path=self.options.pictures / f"{name}.png", full_page=True)


def cases_of(*modules):
    """Returns the cases of modules in the order of their definitions."""
    functions = [item for module in modules for item in vars(module).values() if inspect.isfunction(item)]
    return [one for one in functions if one.__name__[0] != "_" and [*inspect.signature(one).parameters] == ["look"]]


def chromium():
    found = os.environ.get("CHROMIUM") or shutil.which("chromium") or shutil.which("google-chrome")
    if not found:
        raise SystemExit("no chromium on PATH: install it, or name it in CHROMIUM")
    return found


def document(run):
    """Creates the screenshot for the documentation: the tree, and a key with its history."""
    layout_cases.write_examples(run.members)
    look = Look(run.browser, run.members, run.options.source, viewport={"width": 1280, "height": 760})
    look.show(layout_cases.CONFIG, prefix="/")
    for folder in ("services/", "flags/"):
        look.page.get_by_role("tree").get_by_text(folder).click()
    look.page.get_by_role("tree").get_by_text("production").click()
    expect(look.detail).to_contain_text("there is nothing before that")
    expect(look.page.locator("header")).to_contain_text("3 members, healthy")
    look.page.screenshot(path=run.options.document)
    look.close()


def arguments():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--subject", type=pathlib.Path, default=ROOT / "target" / "debug" / "fated")
    parser.add_argument("--only", action="append", help="cases with this in their name")
    parser.add_argument("--keys", type=int, default=100_000, help="number of keys in the largest folder")
    parser.add_argument("--source", action="store_true", help="take the page from the tree, not from the server")
    parser.add_argument(
        "--pictures", type=pathlib.Path, default=TOOLS / "pictures", help="folder for pictures of failures"
    )
    parser.add_argument("--document", type=pathlib.Path, help="write the picture of the documents, and run no case")
    parser.add_argument("--gallery", type=pathlib.Path, help="folder for pictures of all views: light, dark, phone")
    parser.add_argument("--trace", action="store_true", help="show where a case failed")
    return parser.parse_args()


def main():
    options = arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # lets the cleanup stop the members
    home = pathlib.Path(tempfile.mkdtemp(prefix="fated-ui-"))
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, home, ignore_errors=True)
        members = Members(str(options.subject.resolve()), home, ["app/", "load/"])
        stack.callback(members.close)
        playwright = stack.enter_context(sync_playwright())
        more = ["--disable-features=LocalNetworkAccessChecks"] if options.source else []
        more.append(f"--ignore-certificate-errors-spki-list={members.key_fingerprint()}")
        browser = playwright.chromium.launch(executable_path=chromium(), args=ARGUMENTS + more)
        stack.callback(browser.close)
        run = Run(options, browser, members)
        if options.document:
            document(run)
            return 0
        load = Load(members, reads=4, writes=2)
        # The first restarts members, and the second fills the store, which would slow the other cases.
        last = [overview_cases.a_certificate_for_one_member_is_enough, key_cases.a_level_with_many_keys_comes_in_pages]
        cases = cases_of(overview_cases, value_cases, key_cases, layout_cases, cluster_cases)
        run.all(case for case in cases if case not in last)
        load.end()
        members.keys = options.keys
        run.all(last)
        members.with_users()
        run.all(cases_of(user_cases))
    print(f"{run.passed} passed, {run.failed} failed")
    return 1 if run.failed or not run.passed else 0


if __name__ == "__main__":
    sys.exit(main())

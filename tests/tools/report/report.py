"""Tests the reports of `fatedutl check`, `fated chaos` and `cargo sim view` in headless Chromium.

Prints `ok NAME` or `FAIL NAME` for each case, and exits with status 1 if a case failed.
"""

import argparse
import json
import pathlib
import subprocess
import sys
import tempfile
import time
import traceback

import features
from playwright.sync_api import Error, expect, sync_playwright

sys.path.append(str(pathlib.Path(__file__).resolve().parent.parent / "ui"))
from look import ARGUMENTS, ROOT, chromium

expect.set_options(timeout=60_000)

# Sends an input in each of 120 frames, and returns the sorted times between the frames.
MEASURE_FRAMES = """async (selector) => {
  const [box, times] = [document.querySelector(selector), []];
  for (let frame = 0; frame <= 120; frame++) {
    if (selector === ".list") box.scrollTop += 100;
    else box.dispatchEvent(new WheelEvent("wheel", { deltaX: frame % 40 < 20 ? 4 : -4 }));
    times.push(await new Promise(requestAnimationFrame));
  }
  return times.slice(1).map((time, at) => time - times[at]).sort((a, b) => a - b);
}"""


class Reports:
    """Writes reports with the programs under test and opens them."""

    def __init__(self, options, page, directory):
        self.options, self.page, self.directory = options, page, directory
        self.file = directory / "report.html"
        self.problems = []
        page.set_default_timeout(60_000)
        page.on("pageerror", self.problems.append)
        page.on("console", lambda line: line.type == "error" and self.problems.append(line.text))
        page.on("request", lambda one: one.url == self.file.as_uri() or self.problems.append(one))

    def execute(self, command, status):
        words = [str(word) for word in command]
        done = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, check=False)
        assert done.returncode == status, done
        return done

    def sim(self, *arguments, status=0):
        program = [self.options.sim] if self.options.sim else ["cargo", "sim"]
        return self.execute([*program, *arguments], status)

    def view(self, *arguments, status=0):
        self.sim("view", *arguments, "--out", self.file, status=status)
        return self.open()

    def check(self, records, status=0):
        history = self.directory / "history.jsonl"
        with history.open("w") as file:
            file.writelines(json.dumps(record) + "\n" for record in records)
        self.execute([self.options.fatedutl, "check", history, "--report", self.file], status)
        return self.open()

    def open(self):
        self.page.goto(self.file.as_uri())
        self.page.wait_for_function("() => document.querySelector('main:not([aria-busy])')")
        return self.page


def measure(reports):
    """Prints the time until the timeline and the list are shown, and the times of frames."""
    page = reports.page
    print(f"{page.inner_text('.count')} events, {reports.file.stat().st_size / 1e6:.1f} MB")
    for _ in range(3):
        page.goto("about:blank")
        began = time.monotonic()
        reports.open().wait_for_function("() => document.querySelector('[role=option]')")
        print(f"open: {time.monotonic() - began:.2f} s")
    views = [("all", ".chart", 0), ("1/512", ".chart", 9), ("list", ".list", 0)]
    for name, selector, zooms in views:
        page.keyboard.type("+" * zooms)
        frames = page.evaluate(MEASURE_FRAMES, selector)
        print(f"scroll {name}: median frame {frames[60]:.0f} ms, p95 {frames[114]:.0f} ms")


def run_cases(reports, cases):
    failed = 0
    for case in cases:
        reports.problems.clear()
        try:
            case(reports)
            assert not reports.problems, reports.problems
            print(f"ok {case.__name__}", flush=True)
        except (AssertionError, Error):
            failed += 1
            print(f"FAIL {case.__name__}\n{traceback.format_exc()}", flush=True)
    print(f"{len(cases) - failed} passed, {failed} failed")
    return 1 if failed else 0


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--fatedutl", type=pathlib.Path, default=ROOT / "target" / "debug" / "fatedutl")
    parser.add_argument("--sim", help="simulator binary; default: cargo sim")
    parser.add_argument("--only", default="", help="part of the names, such as check_ or view_")
    parser.add_argument("--measure", type=int, metavar="EVENTS", help="print times instead")
    options = parser.parse_args()
    cases = [case for case in features.CASES if options.only in case.__name__]
    if not cases:
        parser.error(f"no case matches {options.only}")
    with tempfile.TemporaryDirectory() as directory, sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium(), args=ARGUMENTS)
        page = browser.new_page(viewport={"width": 1400, "height": 900})
        reports = Reports(options, page, pathlib.Path(directory))
        if options.measure:
            reports.check(features.many_puts(options.measure))
            return measure(reports)
        return run_cases(reports, cases)


if __name__ == "__main__":
    sys.exit(main())

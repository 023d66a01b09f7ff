"""Measures the time in Chromium from navigation until a dashboard page shows its data.

Each load has an empty browser cache. sleeping-vms.sh passes the URL of
`blixard dashboard` and the number of VMs.
"""

import json
import shutil
import statistics
import sys

from playwright.sync_api import Browser, sync_playwright

LOADS = 5
TIMEOUT_MS = 120_000
# Runs in the page, so the time excludes Playwright's round trips. A timer that is set
# in an animation frame fires after that frame is rendered.
OBSERVER = """(selectors) => new MutationObserver((_, observer) => {
  if (!selectors.every((it) => document.querySelector(it))) return;
  if (document.body.textContent.includes("Loading…")) return;
  observer.disconnect();
  requestAnimationFrame(() => setTimeout(() => (window.usableMs = performance.now())));
}).observe(document, { childList: true, characterData: true, subtree: true })"""
VM_LINK = 'a[href^="#/vms/"]'
PAGES = {"overview": [".tiles .figure", VM_LINK], "vms": ["[type=search]", VM_LINK]}


def main() -> None:
    url, count = sys.argv[1:]
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        for route in PAGES:
            times = [load_ms(browser, url, route) for _ in range(LOADS)]
            label = f"{count} VMs /ui/#/{route} in Chromium"
            spread = f"{min(times):.0f} to {max(times):.0f}"
            print(f"{label:45} {statistics.median(times):8.1f} ms ({spread})")


def load_ms(browser: Browser, url: str, route: str) -> float:
    base, token = url.split("#token=")
    with browser.new_context() as context:
        page = context.new_page()
        page.set_default_timeout(TIMEOUT_MS)
        page.add_init_script(
            f"sessionStorage.setItem('blixard-token', {json.dumps(token)})"
        )
        page.add_init_script(f"({OBSERVER})({json.dumps(PAGES[route])})")
        page.goto(f"{base}#/{route}")
        return page.wait_for_function("() => window.usableMs").json_value()


if __name__ == "__main__":
    main()

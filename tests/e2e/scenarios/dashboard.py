"""Drives the dashboard in Chromium. dashboard.sh passes the URL of `blixard dashboard`."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from playwright.sync_api import Locator, Page, Route, expect, sync_playwright

PROXY_URL = sys.argv[1]
PROXY_ORIGIN, PROXY_TOKEN = PROXY_URL.split("/ui/#token=")
NODE_ORIGIN = "https://192.0.2.2:8443"
MARKUP = "<img src=x onerror=alert(1)>"
TIMEOUT_MS = 90_000


def main() -> None:
    expect.set_options(timeout=TIMEOUT_MS)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        page = browser.new_page(
            viewport={"width": 1280, "height": 1020}, ignore_https_errors=True
        )
        page.set_default_timeout(TIMEOUT_MS)
        problems = watch_for_problems(page)
        if "UI" in os.environ:
            page.route("**/ui/*", serve_from_directory)
        for check in (
            token_in_url,
            console,
            lifecycle,
            vm_details,
            invoke,
            overview,
            themes,
            menu,
            lists,
            faults,
            markup_in_fields,
            outage,
            paging,
            same_name,
            deployment,
            deployment_logs,
            kinds,
            viewer,
            namespace,
        ):
            if check.__name__ in os.environ.get("SKIP", "").split():
                continue
            print(f"== {check.__name__}", flush=True)
            try:
                check(page)
            except Exception:
                print(problems, page.inner_text("body"), file=sys.stderr)
                raise
            screenshot(page, check.__name__)
            assert not problems, problems
            expect(page.locator("img")).to_have_count(0)


def token_in_url(page: Page) -> None:
    page.goto(PROXY_URL)
    expect(card(page, "Total VMs")).to_contain_text("2")
    assert "token" not in page.url
    page.reload()
    expect(card(page, "Sleeping")).to_contain_text("1")


def console(page: Page) -> None:
    visit(page, "VMs", "web")
    log, field = page.get_by_role("log"), page.get_by_label("Console input")
    field.fill(
        rf"printf '\033[31m%s\033[0m \303\251 %s\n' $((6*7)) '{MARKUP}'; sleep 999"
    )
    field.press("Enter")
    expect(log).to_contain_text(f"42 é {MARKUP}")
    click(page, "Ctrl-C")
    expect(log).to_contain_text("^C")
    field.fill("echo again-$((1+1))")
    field.press("Enter")
    expect(log).to_contain_text("again-2")
    assert log.inner_text().count("42 é") == 1


def lifecycle(page: Page) -> None:
    status, events = card(page, "Status"), card(page, "Events")
    click(page, "Sleep")
    expect(status).to_contain_text("asleep")
    expect(page.get_by_role("button", name="Migrate")).to_be_disabled()
    click(page, "Start")
    expect(status).to_contain_text("running")
    blixard("vm", "exec", "web", "--", "true")

    source = show_vm("web")["node"]
    target, drained = sorted({"n1", "n2", "n3"} - {source})
    call(page, "POST", f"/v1/nodes/{drained}/drain", {"is_draining": True})
    expect(card(page, "Placement")).to_contain_text("Draining")
    page.get_by_label("Migration target").select_option(drained)
    click(page, "Migrate")
    expect(status).to_contain_text("the node is draining")
    call(page, "POST", f"/v1/nodes/{drained}/drain", {"is_draining": False})
    page.get_by_label("Migration target").select_option(target)
    click(page, "Migrate")
    expect(events).to_contain_text("migrated with a downtime")
    assert show_vm("web")["node"] == target


def vm_details(page: Page) -> None:
    blixard("vm", "snapshot", "create", "web", "before-restart")
    page.reload()
    expect(card(page, "Status")).to_contain_text("Imagebase")
    expect(card(page, "Snapshots")).to_contain_text("before-restart")
    expect(card(page, "Memory use")).to_contain_text(re.compile(r"[1-9][\d.]* MiB"))
    generation = show_vm("web")["generation"]
    click(page, "Restart")
    expect(card(page, "Status")).to_contain_text("Restart requested")
    wait_until(page, lambda: show_vm("web")["generation"] not in (None, generation))
    blixard("vm", "start", "web")
    blixard("vm", "exec", "web", "--", "sh", "-c", "echo second-boot >/dev/console")
    card(page, "Logs").get_by_text("Timestamped output").click()
    expect(card(page, "Logs").get_by_role("log")).to_contain_text("second-boot")
    assert_fits_phone(page, "vm_narrow")

    visit(page, "VMs", "db")
    expect(card(page, "Memory use")).to_contain_text("not running")
    expect(card(page, "Snapshots")).to_contain_text("No snapshots")
    expect(page.get_by_role("button", name="Restart")).to_be_disabled()


def invoke(page: Page) -> None:
    visit(page, "Functions", "hello")
    for event, outcome in (
        ("{", "at position 1"),
        ("{}", "The handler failed"),
        (json.dumps({"name": MARKUP}), f"Hello, {MARKUP}"),
    ):
        page.get_by_label("Event (JSON)").fill(event)
        click(page, "Invoke")
        expect(card(page, "Invoke")).to_contain_text(outcome)
    expect(page.get_by_role("log")).to_contain_text(MARKUP)


def overview(page: Page) -> None:
    visit(page, "Overview")
    expect(card(page, "Nodes").get_by_text("ready")).to_have_count(3)
    expect(card(page, "Cache warmth")).to_contain_text(re.compile(r"● [1-9]\d*%"))
    expect(card(page, "Disk writes")).to_contain_text("Peak")
    for step in range(24 if "SCREENSHOTS" in os.environ else 2):
        blixard(
            "vm",
            "exec",
            "web",
            "--",
            "dd",
            "if=/dev/urandom",
            "of=/data",
            "bs=256k",
            f"count={1 + step % 8}",
            "conv=fsync",
        )
        blixard("fn", "invoke", "hello", "--data", '{"name": "chart"}')
        page.wait_for_timeout(500)
    for title in ("VM CPU", "Disk writes", "Invocations"):
        expect(card(page, title)).to_contain_text(re.compile(r"Peak of [0.]*[1-9]"))


def themes(page: Page) -> None:
    body = page.locator("body")
    light = body.evaluate("body => getComputedStyle(body).backgroundColor")
    page.emulate_media(color_scheme="dark")
    expect(body).not_to_have_css("background-color", light)
    screenshot(page, "dark")
    assert_fits_phone(page, "narrow")
    click(page, "Theme")
    page.reload()
    expect(body).to_have_css("background-color", light)


def menu(page: Page) -> None:
    groups = page.get_by_role("navigation").get_by_role("group")
    expect(groups).to_contain_text(
        ["Workloads", "Networking", "Storage", "Configuration", "Cluster"]
    )
    expect(groups.first.get_by_role("link")).to_have_text(
        ["VMs", "Deployments", "Functions"]
    )
    # A new kind needs a group in app.js.
    expect(page.get_by_role("group", name="Other")).to_have_count(0)


def lists(page: Page) -> None:
    template = {"image": "base", "health": {"port": 80}}
    call(
        page,
        "PUT",
        "/v1/deployments",
        {"name": "shop", "replicas": 0, "template": template},
    )
    for section, text in {
        "Nodes": "id=n3",
        "Deployments": "shop",
        "Functions": "hello",
        "Volumes": "glidefs",
        "Cache warmth": "%",
        "Events": "placed on",
        "Health": "quorum",
        "VMs": "app=web",
    }.items():
        visit(page, section)
        expect(page.get_by_role("table")).to_contain_text(text)
        expect(page.get_by_role("table")).not_to_contain_text(
            re.compile("undefined|NaN")
        )
        screenshot(page, section)

    # The keyboard reaches the first row, and a refresh keeps the focus there.
    page.keyboard.press("Tab")
    page.keyboard.press("Tab")
    blixard("vm", "sleep", "web")
    expect(page.get_by_text("asleep")).to_have_count(2)
    page.keyboard.press("Enter")
    expect(page).to_have_title("db · Blixard")

    page.goto(f"{PROXY_ORIGIN}/ui/#/vms/../nodes")
    expect(page).to_have_title("Page not found · Blixard")
    page.goto(f"{PROXY_ORIGIN}/ui/#/vms/absent")
    expect(card(page, "Status").get_by_role("alert")).to_contain_text("absent")


def faults(page: Page) -> None:
    """The cluster is healthy, so a condition and salvage are added to its responses."""

    node = json.loads(blixard("--json", "nodes"))[0]
    node["conditions"] = {"data_disk_full": MARKUP}
    node_list = re.compile(r"/v1/nodes(\?|$)")
    page.route(node_list, lambda route: route.fulfill(json=[node]))
    visit(page, "Nodes")
    expect(page.get_by_role("table")).to_contain_text("data disk full")
    expect(page.get_by_role("table")).to_contain_text(MARKUP)
    expect(page.get_by_role("table")).not_to_contain_text("ready")
    page.unroute(node_list)

    vm = show_vm("web") | {"salvage": [MARKUP]}
    vm_path = re.compile(r"/v1/vms/default__web(\?|$)")
    page.route(vm_path, lambda route: route.fulfill(json=vm))
    visit(page, "VMs", "web")
    expect(card(page, "Status")).to_contain_text(f"Salvage{MARKUP}")
    page.unroute(vm_path)


def markup_in_fields(page: Page) -> None:
    """The server rejects such names and labels, so they are added to its response."""

    vm = show_vm("web") | {"name": MARKUP, "why": MARKUP}
    vm["spec"]["labels"] = {MARKUP: MARKUP}
    vm_list = re.compile(r"/v1/vms\?")
    page.route(vm_list, lambda route: route.fulfill(json=[vm]))
    visit(page, "VMs")
    expect(page.get_by_text(MARKUP)).to_have_count(3)
    page.unroute(vm_list)


def outage(page: Page) -> None:
    alert = page.get_by_role("main").get_by_role("alert")
    page.context.set_offline(True)
    expect(alert).to_contain_text("Cannot reach the server")
    expect(page.get_by_role("table")).to_be_visible()
    page.context.set_offline(False)
    expect(alert).to_be_hidden()


def paging(page: Page) -> None:
    # No node has this label, so these VMs never boot.
    spec = {"image": "base", "place": {"on": {"id": "none"}}}
    for number in range(55):
        call(page, "POST", "/v1/vms", {"name": f"worker-{number:02}", **spec})
    rows = page.locator("tbody tr")
    for section in ("Volumes", "Cache warmth", "VMs"):
        visit(page, section)
        for control, count in (("Next", 7), ("Previous", 50), ("Next", 7)):
            click(page, control)
            expect(rows).to_have_count(count)
        expect(page.get_by_role("button", name="Next")).to_be_disabled()
        page.get_by_label("Search by name").fill("worker-1")
        expect(rows).to_have_count(10)
    visit(page, "worker-10")
    expect(card(page, "Placement").get_by_text("Lacks the label")).to_have_count(3)


def same_name(page: Page) -> None:
    spec = {"image": "base", "place": {"on": {"id": "none"}}}
    for team in ("lab", "team"):
        blixard("namespace", "create", team, "--vms", "2", "--memory", "8G")
        for name in ("web", "api"):
            call(page, "POST", f"/v1/vms?namespace={team}", {"name": name, **spec})
    page.goto(f"{PROXY_ORIGIN}/ui/#/vms/api")
    expect(card(page, "Status").get_by_role("link")).to_have_text(["lab", "team"])

    visit(page, "Cache warmth")
    page.get_by_label("Search by name").fill("web")
    visit(page, "team/web")
    click(page, "Stop")
    expect(card(page, "Status")).to_contain_text("stopped")
    assert show_vm("web")["wanted"] == "asleep"
    assert show_vm("lab__web")["wanted"] == "running"
    expect(card(page, "Events")).not_to_contain_text(re.compile("Loading|placed on"))

    visit(page, "Volumes")
    page.get_by_role("row").filter(has_text="lab").last.get_by_role("link").last.click()
    expect(page).to_have_title("lab/web · Blixard")
    switcher = page.get_by_role("combobox", name="Namespace")
    switcher.select_option("team")
    expect(page.locator("tbody tr")).to_contain_text(["apiteam", "webteam"])
    visit(page, "Overview")
    page.reload()
    expect(card(page, "Total VMs").locator(".figure")).to_have_text("2")
    expect(card(page, "Quota usage")).to_contain_text("2 of 2")
    switcher.select_option("All namespaces")
    expect(card(page, "Quota usage")).to_contain_text("lab")


def deployment(page: Page) -> None:
    """`default` has a deployment of the same name, which must not change."""

    def apply(version: str) -> None:
        template = {
            "image": "base",
            "memory_mb": 128,
            "health": {"port": 80, "interval_s": 1},
            "command": ["sh", "-c", f"echo '{version} {MARKUP}'; exec httpd -f"],
        }
        spec = {"name": "shop", "replicas": 0, "drain_s": 0, "template": template}
        call(page, "PUT", "/v1/deployments?namespace=retail", spec)

    def confirm(button: str) -> None:
        page.once("dialog", lambda dialog: dialog.accept())
        click(page, button)

    blixard("namespace", "create", "retail")
    apply("first")
    visit(page, "Deployments")
    page.get_by_role("row").filter(has_text="retail").get_by_role("link").click()
    status, replicas = card(page, "Status"), card(page, "Replicas")
    count = page.get_by_role("spinbutton", name="Replicas")
    expect(status).to_contain_text("Imagebase")
    expect(replicas).to_contain_text("No replicas")
    confirm("Roll back")
    expect(status).to_contain_text("no earlier revision")

    # A refresh keeps the typed number.
    count.fill("1")
    apply("second")
    expect(status).to_contain_text("RolloutcompleteRevision2")
    expect(count).to_have_value("1")
    confirm("Roll back")
    expect(status).to_contain_text(re.compile("rolled backReason.+Revision1"))
    click(page, "Scale")
    expect(status).to_contain_text("1 of 1")
    first = replicas.get_by_role("link").inner_text()
    expect(page.get_by_role("log")).to_contain_text(f"{first}  first {MARKUP}")

    # Playwright dismisses this dialog.
    click(page, "Restart")
    expect(status).to_contain_text("Scaling to 1 requested")
    confirm("Restart")
    expect(status).to_contain_text("RolloutcompleteRevision3")
    expect(replicas).not_to_contain_text(first)
    expect(card(page, "Events")).to_contain_text("revision 3 rolled out")
    expect(card(page, "Events")).to_contain_text(first)
    expect(page.get_by_role("log")).to_contain_text(f"second {MARKUP}")
    screenshot(page, "deployment_wide")
    assert_fits_phone(page, "deployment_narrow")

    second = replicas.get_by_role("link").inner_text()
    replicas.get_by_role("link").click()
    expect(page).to_have_title(f"retail/{second} · Blixard")
    page.go_back()
    expect(count).to_have_value("1")
    count.fill("0")
    confirm("Scale")
    expect(replicas).to_contain_text("No replicas")
    visit(page, "Deployments")
    page.get_by_role("row").filter(has_text="default").get_by_role("link").click()
    expect(status).to_contain_text("Revision1Ready0 of 0")
    call(page, "DELETE", "/v1/deployments/retail__shop", {})


def deployment_logs(page: Page) -> None:
    """No node is lost and nothing autoscales, so the responses are replaced."""

    def line(vm: str, at_ms: int, text: str) -> dict[str, object]:
        return {"vm": vm, "generation": 1, "at_ms": at_ms, "text": text}

    def respond(route: Route) -> None:
        modes.append("live=true" in route.request.url)
        stored = [] if modes[-1] else [line("lost", 1, "from the store\n")]
        warnings = [] if modes[-1] else [MARKUP]
        route.fulfill(json={"lines": stored + lines[-200:], "warnings": warnings})

    def add_rules(route: Route) -> None:
        status = route.fetch().json()
        rules = {"min": 0, "max": 5, "requests": 20, "scale_down_after_s": 300}
        status["autoscale"] = rules
        route.fulfill(json=status)

    modes: list[bool] = []
    lines = [line("up", 2, "twice\r\n")] * 2
    logs_path = re.compile(r"/v1/deployments/default__shop/logs\?")
    status_path = re.compile(r"/v1/deployments/default__shop(\?|$)")
    visit(page, "Deployments")
    page.route(logs_path, respond)
    page.route(status_path, add_rules)
    page.get_by_role("row").filter(has_text="default").get_by_role("link").click()
    log = page.get_by_role("log")
    expect(card(page, "Status")).to_contain_text(
        "0 to 5 replicasTarget per replica: 20 concurrent requests."
    )
    expect(log).to_contain_text("from the store")
    lines.append(line("up", 3, f"\x1b[31m{MARKUP}\x1b[0m\nnext row"))
    expect(log).to_contain_text("next row")
    rows = [row.split("  ", 1)[1] for row in log.inner_text().splitlines()]
    expected = ["twice", "twice", MARKUP, "next row"]
    assert rows == ["lost  from the store", *(f"up  {it}" for it in expected)], rows
    assert not modes[0] and all(modes[1:]), modes
    expect(card(page, "Logs")).to_contain_text(f"Warning: {MARKUP}")
    screenshot(page, "autoscale")

    lines += [line("up", 4, f"line {number}\n") for number in range(300)]
    expect(log).to_contain_text("line 299")
    assert len(log.inner_text().splitlines()) == 200
    log.evaluate("log => log.scrollTo(0, 0)")
    lines.append(line("up", 5, "after the pause\n"))
    expect(card(page, "Logs")).to_contain_text("Paused")
    expect(log).not_to_contain_text("after the pause")
    log.evaluate("log => log.scrollTo(0, log.scrollHeight)")
    expect(log).to_contain_text("after the pause")
    visit(page, "Overview")
    page.unroute(logs_path)
    page.unroute(status_path)


def kinds(page: Page) -> None:
    """The server has no widgets, so that kind is added to its responses."""

    blixard("backup", "create", "nightly")
    blixard("backup", "create", "nightly", "--namespace", "team")
    for scope in ("Cluster-wide", "team"):
        visit(page, "Backups")
        page.get_by_role("row").filter(has_text=scope).get_by_role("link").click()
        expect(card(page, "Status")).to_contain_text(f"Namespace{scope}")

    column = {"heading": "COLOR", "pointer": "/spec/color", "format": "unknown"}
    widget = {"name": "knob", "spec": {"color": MARKUP}}
    kind = {"name": "widget", "plural": "widgets", "columns": [column]}
    page.route("**/v1/kinds", lambda route: route.fulfill(json=[kind]), times=1)
    page.route(re.compile(r"/v1/widgets\?"), lambda route: route.fulfill(json=[widget]))
    page.route("**/v1/widgets/knob", lambda route: route.fulfill(json=widget))
    page.reload()
    expect(page.get_by_role("group", name="Other")).to_contain_text("Widgets")
    visit(page, "Widgets", "knob")
    expect(card(page, "Status")).to_contain_text(f"Color{MARKUP}")


def viewer(page: Page) -> None:
    page.goto(NODE_ORIGIN)
    sign_in(page, "wrong")
    expect(page.get_by_role("alert")).to_contain_text("token")
    sign_in(page, blixard("token", "create", "support", "--role", "viewer"))
    expect(page.get_by_role("banner")).to_contain_text("viewer")
    page.get_by_role("combobox", name="Namespace").select_option("default")
    expect(card(page, "Total VMs")).to_contain_text("57")
    for path in (("VMs", "web"), ("Functions", "hello")):
        visit(page, *path)
        expect(card(page, "Status")).to_contain_text("Memory")
        expect(page.get_by_role("log")).not_to_be_empty()
        expect(page.get_by_role("main").get_by_role("button")).to_have_count(0)
    visit(page, "Deployments", "shop")
    expect(card(page, "Status")).to_contain_text("Revision")
    expect(card(page, "Logs")).to_contain_text("No output yet")
    expect(page.get_by_role("main").get_by_role("button")).to_have_count(0)
    expect(page.get_by_role("spinbutton")).to_have_count(0)
    blixard("token", "revoke", "support")
    expect(page.get_by_label("API token")).to_be_focused()


def namespace(page: Page) -> None:
    sign_in(
        page,
        blixard("token", "create", "ci", "--role", "operator", "--namespace", "team"),
    )
    expect(page.get_by_role("banner")).to_contain_text("operator in team")
    expect(page.get_by_role("combobox", name="Namespace")).to_be_hidden()
    sections = page.get_by_role("navigation").get_by_role("link").all_inner_texts()
    assert not {"Health", "Tokens"} & set(sections), sections
    assert {"Backups", "GitOps"} <= set(sections), sections
    for section in sections:
        visit(page, section)
        expect(page.get_by_text("Loading")).to_have_count(0)
        expect(page.get_by_role("main")).not_to_contain_text(
            re.compile("worker|Cluster-wide|undefined|NaN")
        )
    visit(page, "Overview")
    expect(card(page, "Total VMs").locator(".figure")).to_have_text("2")
    expect(card(page, "Quota usage")).to_contain_text("2 of 2")
    click(page, "Sign out")
    assert page.evaluate("sessionStorage.length") == 0


def watch_for_problems(page: Page) -> list[object]:
    """Collects exceptions, policy violations and requests to other origins."""
    problems: list[object] = []

    def on_console(message) -> None:
        if message.type == "error" and "Failed to load resource" not in message.text:
            problems.append(message.text)

    def on_request(request) -> None:
        if not request.url.startswith((PROXY_ORIGIN, NODE_ORIGIN)):
            problems.append(request.url)

    page.on("pageerror", lambda error: problems.append(error))
    page.on("console", on_console)
    page.on("request", on_request)
    return problems


def serve_from_directory(route: Route) -> None:
    name = route.request.url.split("/ui/")[1] or "index.html"
    # The binary may lack a new file, so every script gets the headers of app.js.
    url = re.sub(r"[\w-]+\.js$", "app.js", route.request.url)
    headers = route.fetch(url=url).headers
    del headers["content-length"]
    route.fulfill(headers=headers, body=Path(os.environ["UI"], name).read_bytes())


def screenshot(page: Page, name: str) -> None:
    if directory := os.environ.get("SCREENSHOTS"):
        page.screenshot(path=Path(directory, f"{name}.png"), full_page=True)


def assert_fits_phone(page: Page, name: str) -> None:
    page.set_viewport_size({"width": 390, "height": 800})
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    screenshot(page, name)
    page.set_viewport_size({"width": 1280, "height": 1020})


def wait_until(page: Page, condition: Callable[[], bool]) -> None:
    for _ in range(TIMEOUT_MS // 500):
        if condition():
            return
        page.wait_for_timeout(500)
    raise TimeoutError


def card(page: Page, title: str) -> Locator:
    return page.get_by_role("region", name=title, exact=True)


def click(page: Page, button: str) -> None:
    page.get_by_role("button", name=button, exact=True).click()


def visit(page: Page, *links: str) -> None:
    for name in links:
        page.get_by_role("link", name=name, exact=True).click()
        expect(page).to_have_title(f"{name} · Blixard")


def sign_in(page: Page, token: str) -> None:
    page.get_by_label("API token").fill(token)
    page.keyboard.press("Enter")


def call(page: Page, method: str, path: str, body: dict[str, object]) -> None:
    headers = {"authorization": f"Bearer {PROXY_TOKEN}"}
    response = page.request.fetch(
        PROXY_ORIGIN + path, method=method, headers=headers, data=body
    )
    assert response.ok, response.text()


def show_vm(name: str) -> dict:
    return json.loads(blixard("--json", "vm", "show", name))


def blixard(*arguments: str) -> str:
    return subprocess.check_output(["blixard", *arguments], text=True).strip()


if __name__ == "__main__":
    main()

"""The HTTP checks of access.sh, which provides the cluster, the namespaces and the tokens."""

import functools
import http.client
import json
import re
import ssl
import time
import unittest
from pathlib import Path

ROLES = ["viewer", "operator", "admin"]
# The least role for each route. `*` marks routes that refuse tokens with a namespace.
# Paths are relative to /v1, and `_` is a parameter.
POLICY = """
viewer GET vms vms/_ vms/_/checkpoints vms/_/snapshots vms/_/plan vms/_/log vms/_/log-tail vm-counts
viewer GET warmth activity events deployments volumes volumes/_/snapshots
viewer GET volumes/_/mirror buckets pools images images/_ networks services ingresses
viewer GET functions functions/_ secrets nodes nodes/_/vms whoami namespaces
viewer GET settings recovery-points kinds gitops gitops/_ backups backups/_ buckets/_
viewer GET deployments/_ ingresses/_ namespaces/_ networks/_ secrets/_ services/_
viewer GET volumes/_ functions/_/details vms/_/egress vms/_/logs vms/_/usage
viewer GET deployments/_/logs revision
viewer POST plan validate dry-run apply functions/_/logs
viewer* GET storage last-known doctor starts /metrics
operator GET vms/_/console vms/_/agent vms/_/ports/_ images/_/_ image-import
operator GET function-deploy image-build sandbox-template
operator POST vms vms/_/want vms/_/restart vms/_/migrate vms/_/fork vms/_/snapshots
operator POST vms/_/forks vms/_/checkpoints vms/_/restore sandbox-environment
operator POST vms/_/console deployments/_/restart deployments/_/scale
operator POST deployments/_/rollback volumes volumes/_/snapshots volumes/_/move
operator POST buckets networks services ingresses functions/_/rollback
operator POST /2015-03-31/functions/_/invocations
operator PUT vms/_ deployments volumes buckets networks services ingresses functions
operator PUT functions/_/aliases/_ secrets/_ secrets vms
operator POST vms/_/failover recovery-points/_/restore
operator DELETE recovery-points/_ vms/_
operator PATCH volumes/_
operator DELETE vms/_/migrate vms/_/snapshots/_ deployments/_ volumes/_ buckets/_
operator DELETE images/_ networks/_ services/_ ingresses/_ functions/_ secrets/_
operator POST gitops/_/sync gitops/_/approve deployments secrets
admin GET tokens tokens/_ audit
admin POST volumes/_/mirror pools/_/peer nix-closures nodes/_/drain leave invitations
admin POST rotate-ca restore tokens namespaces backups/_/run backups gitops
admin POST backups/_/keep-deleted volume-restores
admin PUT settings storage pools namespaces gitops backups
admin DELETE nodes/_ tokens/_ namespaces/_ gitops/_ backups/_
"""
ROUTES = {
    (method, path): role
    for role, method, *paths in map(str.split, POLICY.strip().splitlines())
    for path in paths
}
TLS = ssl.create_default_context(cafile="nodes.crt")
MIB = 1 / 1024


class Client:
    def __init__(self, token=None, node=2):
        self.token = token
        self.connection = http.client.HTTPSConnection(
            f"192.0.2.{node}", 8443, context=TLS, timeout=60
        )
        self.opened = time.monotonic()

    def send(self, method, path, body=None):
        """Retries like the CLI, because a quorum read can time out on a busy host."""
        for _ in range(5):
            if (status := self.send_once(method, path, body)) != 503:
                break
            time.sleep(0.5)
        return status

    def send_once(self, method, path, body):
        # The server closes idle and old connections.
        if time.monotonic() - self.opened > 20:
            self.connection.close()
            self.opened = time.monotonic()
        headers = {"content-type": "application/json"}
        if self.token:
            headers["authorization"] = f"Bearer {self.token}"
        path = path if path.startswith("/") else f"/v1/{path}"
        data = None if body is None else json.dumps(body)
        self.connection.request(method, path, data, headers)
        response = self.connection.getresponse()
        self.headers, self.text = response.headers, response.read().decode()
        if response.status in (101, 400, 413):
            self.connection.close()
        return response.status

    def expect(self, status, method, path, body=None, text=""):
        found = self.send(method, path, body)
        assert found == status and text in self.text, (
            f"{method} {path} {body!s:.300}: {found} {self.text}"
        )
        return json.loads(self.text)

    ok = functools.partialmethod(expect, 200)

    def names(self, path):
        return [it["name"] for it in self.ok("GET", path)]


viewer, operator, admin, shop, lab = (
    Client(Path(f"{name}.token").read_text().strip())
    for name in [*ROLES, "shop", "lab"]
)


def new_token(name, role="operator", **fields):
    return Client(admin.ok("POST", "tokens", {"name": name, "role": role, **fields}))


def new_namespace(name, **quota):
    admin.ok("POST", "namespaces", {"name": name, "quota": quota})
    return new_token(name, namespace=name)


def disk(name, source=None, mib=1):
    return {"name": name, "size_gb": mib * MIB, "from": source}


def vm(name, **fields):
    """A VM that no node accepts, so it never boots."""
    place = {"on": {"id": "none"}}
    return {"name": name, "disks": [disk(name)], "place": place, **fields}


def deployment(name, **fields):
    template = vm(name, health={"port": 80}, **fields)
    return {"name": name, "replicas": 0, "template": template}


def service(name):
    return {"name": name, "selector": {"app": "web"}, "port": 80}


def ingress(name, target, host, **fields):
    return {"name": name, "service": target, "host": host, **fields}


def declare(kind, spec, **options):
    return {"resources": [{"kind": kind, "spec": spec}], **options}


class Tokens(unittest.TestCase):
    def test_the_policy_has_every_route(self):
        paths = Client().ok("GET", "/openapi.json")["paths"]
        documented = {
            (
                method.upper(),
                re.sub("{.*?}", "_", path).removeprefix("/v1/"),
                it["x-role"],
            )
            for path, methods in paths.items()
            for method, it in methods.items()
        }
        expected = {(*route, role.rstrip("*")) for route, role in ROUTES.items()}
        self.assertEqual(documented, expected)

    def test_every_route_with_every_role(self):
        strangers = [Client(), Client("blx_wrong")]
        for (method, route), role in ROUTES.items():
            path, least = route.replace("_", "absent"), ROLES.index(role.rstrip("*"))
            allowed = [viewer, operator, admin][least:]
            allowed += [lab] if role in ("viewer", "operator") else []
            with self.subTest(method=method, path=path):
                for client in strangers:
                    client.expect(401, method, path)
                for client in (viewer, operator, admin, lab):
                    if client not in allowed:
                        client.expect(403, method, path)
                    # These two need no body, and would change the cluster.
                    elif path not in ("leave", "rotate-ca"):
                        status = client.send(method, path)
                        self.assertIn(
                            status, (101, 200, 400, 404, 409, 422), client.text
                        )

    def test_apply_checks_the_role(self):
        body = declare("service", service("applied"))
        viewer.ok("POST", "apply", body | {"dry_run": True})
        viewer.expect(403, "POST", "apply", body)
        for kind, fields in (
            ("namespace", {}),
            ("token", {"role": "admin"}),
            ("gitops", {"url": "/absent"}),
            ("backup", {}),
        ):
            body = declare(kind, {"name": "applied", **fields})
            for client in (operator, lab):
                outcomes = client.ok("POST", "apply", body)
                self.assertEqual(outcomes[0]["code"], "forbidden")
        self.assertNotIn("applied", admin.names("services"))

    def test_expiry(self):
        deadline = time.time() + 3
        client = new_token("brief", expires_ms=int(deadline * 1000))
        self.assertTrue(client.send("GET", "whoami") == 200 or time.time() > deadline)
        time.sleep(max(0, deadline - time.time()))
        client.expect(401, "GET", "whoami")

    def test_revocation_applies_to_open_connections_on_every_node(self):
        token = new_token("revoked").token
        clients = [Client(token, node) for node in (1, 2, 3)]
        for client in clients:
            client.ok("GET", "vms")
        admin.ok("DELETE", "tokens/revoked")
        for client in clients:
            client.expect(401, "GET", "vms")

    def test_audit(self):
        client = new_token("audited")
        client.ok("GET", "services")
        client.expect(403, "DELETE", "tokens/admin")
        client.ok("POST", "services", service("audited"))
        for _ in range(100):
            if records := [
                it for it in admin.ok("GET", "audit") if it["user"] == "audited"
            ]:
                break
            time.sleep(0.1)
        self.assertEqual(
            [(it["node"], it["request"], it["detail"]) for it in records],
            [("n2", "POST /v1/services", "audited")],
        )
        log = Path("n2/blixardd.log").read_text()
        self.assertTrue(re.search("audited.*DELETE /v1/tokens/admin.*403", log))


class Namespaces(unittest.TestCase):
    """`shop` has a resource of each kind, all named `private`."""

    RESOURCES = {
        "volumes": disk("private"),
        "networks": {"name": "private"},
        "vms": vm("private", labels={"app": "web"}, disks=[disk("private-root")]),
        "services": service("private"),
        "ingresses": ingress("private", "private", "shop.example.com"),
        "deployments": deployment("private"),
    }
    KINDS = [*RESOURCES, "secrets", "images", "gitops", "backups"]

    @classmethod
    def setUpClass(cls):
        shop.ok("PUT", "secrets/private", "value")
        for kind, body in cls.RESOURCES.items():
            shop.ok("POST" if kind == "vms" else "PUT", kind, body)
        source = {"name": "private", "url": "/absent"}
        admin.ok("PUT", "gitops?namespace=shop", source)
        policy = {"name": "private", "schedule": "0 0 29 2 *", "keep": 1}
        admin.ok("PUT", "backups?namespace=shop", policy)
        lab.ok("POST", "vms", vm("own"))
        lab.ok("POST", "volumes", disk("spare"))
        lab.ok("POST", "services", service("own"))

    def test_lists_hide_other_namespaces(self):
        for kind in self.KINDS:
            self.assertIn("private", shop.names(kind))
            self.assertIn("private", viewer.names(kind))
        for (method, path), role in ROUTES.items():
            if (method, role) == ("GET", "viewer") and "_" not in path:
                lab.ok(method, path)
                self.assertNotRegex(lab.text, "private|shop|earlier", path)
        lab.expect(403, "GET", "vms?namespace=shop")

    def looks_absent(self, method, path, body=None):
        """Sends the request again with a name that no namespace has, and returns the status of both."""

        def rename(text):
            return re.sub("private|earlier", "unknown", text)

        status, text = lab.send(method, path, body), lab.text
        other = lab.send(method, rename(path), json.loads(rename(json.dumps(body))))
        self.assertEqual((status, rename(text)), (other, lab.text), f"{path} {body}")
        return status

    def test_their_resources_look_absent(self):
        for (method, route), role in ROUTES.items():
            if "_" in route and route.split("/")[0] in self.KINDS and role != "admin":
                with self.subTest(method=method, route=route):
                    status = self.looks_absent(method, route.replace("_", "private"))
                    # These requests have no body, which a route may check first.
                    is_write = method in ("POST", "PUT", "PATCH")
                    self.assertIn(status, (400, 404) if is_write else (404,), lab.text)
                    status = 400 if (method, route) == ("PUT", "secrets/_") else 404
                    self.refuse(status, method, route.replace("_", "shop__private"))
        self.refuse(400, "PUT", "secrets/shop__private", "value")
        for method, path, body in (
            ("POST", "vms/private/want", {"wanted": "stopped"}),
            ("POST", "vms/private/fork", {"name": "copy"}),
            ("PUT", "vms/private", vm("private")),
            ("PATCH", "volumes/private", {"size_gb": 1}),
        ):
            self.assertEqual(self.looks_absent(method, path, body), 404, lab.text)
        lab.expect(404, "GET", "vms/%70rivate")
        lab.expect(404, "GET", "images/private:1")
        lab.expect(404, "GET", "namespaces/shop")

    def test_names_are_per_namespace(self):
        client = new_namespace("twin")
        bodies = {"secrets": {"name": "private", "value": "other"}} | self.RESOURCES
        bodies["ingresses"] = ingress("private", "private", "twin.test")
        for kind, body in bodies.items():
            client.ok("POST", kind, body)
            client.expect(409, "POST", kind, body, "already_exists")
            self.assertEqual(client.ok("GET", f"{kind}/private")["namespace"], "twin")
            self.assertEqual(viewer.names(kind).count("private"), 2)
            admin.expect(409, "DELETE", f"{kind}/private", text="ambiguous")
            client.expect(400, "PUT", kind, body | {"name": "shop__private"})
        for kind in reversed(bodies):
            client.ok("DELETE", f"{kind}/private")
            self.assertEqual(shop.ok("GET", f"{kind}/private")["namespace"], "shop")

    def test_teams_get_only_some_node_ports(self):
        def claims(port):
            return {
                "vms": vm("exposed", ports=[{"listen": port, "to": 80}]),
                "services": service("exposed") | {"listen": port},
                "ingresses": ingress("exposed", "own", None, listen=port),
            }

        for port in (22, 80, 443, 1023, 32768):
            for kind, body in claims(port).items():
                lab.expect(403, "PUT", kind, body)
        for port in (1024, 32767):
            lab.ok("PUT", "services", claims(port)["services"])
        admin.ok("PUT", "services?namespace=lab", claims(1023)["services"])
        lab.expect(403, "PUT", "ingresses", ingress("a", "own", "a.test", listen=443))

    def test_their_hosts_and_shared_images_are_protected(self):
        lab.expect(409, "DELETE", "images/shared")
        for host in ("shop.example.com", "*.example.com"):
            body = ingress("route", "own", host, path="/cart")
            lab.expect(409, "PUT", "ingresses", body, "another namespace")

    def refuse(self, status, method, path, body=None):
        self.assertEqual(self.looks_absent(method, path, body), status, lab.text)

    def refuse_definition(self, status, **fields):
        new, own = vm("new", **fields), vm("own", **fields)
        self.refuse(status, "POST", "vms", new)
        self.refuse(status, "PUT", "vms", new)
        self.refuse(status, "POST", "plan", new)
        self.refuse(status, "PUT", "vms/own", own)
        self.refuse(status, "POST", "vms/own/restart", {"next": own})
        self.refuse(status, "PUT", "deployments", deployment("new", **fields))
        self.refuse(200, "POST", "validate", [new])
        self.assertTrue(json.loads(lab.text)[0])
        self.refuse(200, "POST", "apply", declare("vm", new))
        self.assertTrue(json.loads(lab.text)[0]["error"])

    def test_references_stay_in_the_namespace(self):
        # A source that is not a volume of the namespace could be any export, which needs an admin.
        for status, source in (
            (403, "private"),
            (403, "private@v1"),
            (403, "private-root"),
            (403, "earlier"),
            (404, "image:private"),
        ):
            self.refuse_definition(status, disks=[disk("copy", source)])
            self.refuse(status, "POST", "volumes", disk("copy", source))
        self.refuse_definition(404, network="private")
        self.refuse_definition(404, secrets={"KEY": "private"})
        self.refuse_definition(
            409, shares=[{"source": "volume:private", "target": "/mnt"}]
        )
        self.refuse_definition(400, disks=[disk("copy", "shop__private")])
        self.refuse(400, "POST", "vms", vm("new", disks=[disk("shop__private")]))
        self.refuse(404, "PATCH", "volumes/spare", {"attach_to": "private"})
        admin.expect(404, "PATCH", "volumes/private", {"attach_to": "own"})
        self.refuse(404, "PUT", "ingresses", ingress("route", "private", "a.test"))
        function = {"name": "new", "runtime": "nix", "secrets": {"KEY": "private"}}
        self.refuse(404, "PUT", "functions", function | {"handler": "default.nix"})
        lab.ok("POST", "volumes", disk("of-image", "image:shared"))
        lab.ok("POST", "volumes", disk("of-volume", "spare"))

    def test_only_admins_name_host_paths(self):
        path = str(Path("disk.raw").resolve())
        self.refuse_definition(403, kernel=path)
        self.refuse_definition(
            403, shares=[{"source": str(Path.cwd()), "target": "/mnt"}]
        )
        operator.expect(403, "POST", "vms", vm("direct", kernel=path))
        admin.ok("POST", "vms", vm("direct", kernel=path))
        self.assertEqual(
            operator.ok("POST", "validate", [vm("direct", kernel=path, cpus=2)]), [None]
        )
        operator.expect(
            403, "PUT", "vms/direct", vm("direct", kernel=path, initrd=path)
        )

    def test_only_admins_fork_internal_exports(self):
        # An existing volume with the disk's name must not exempt its source.
        lab.ok("POST", "volumes", disk("new-000000"))
        self.refuse_definition(403, disks=[disk("new", "private.memory")])
        lab.expect(403, "PUT", "volumes", disk("spare", "private.memory"))

    def test_quotas(self):
        client = new_namespace("small", vms=2, cpus=3, memory_mb=1024, storage_mb=10)
        client.ok("POST", "vms", vm("small-1"))
        client.expect(409, "POST", "vms", vm("small-2", cpus=3), "4 vCPUs")
        client.expect(409, "POST", "vms", vm("small-2", memory_mb=1024), "of memory")
        client.ok("POST", "vms", vm("small-2"))
        admin.expect(409, "POST", "vms?namespace=small", vm("small-3"), "3 VMs")
        client.ok("POST", "volumes", disk("large", mib=6))
        client.expect(409, "PATCH", "volumes/large", {"size_gb": 1}, "of storage")
        client.expect(409, "POST", "volumes", disk("fork", "large"), "of storage")
        self.assertEqual(
            client.ok("GET", "namespaces")[0]["used"],
            {"vms": 2, "functions": 0, "cpus": 2, "memory_mb": 1024, "storage_mb": 8},
        )

    def test_deleting_a_namespace_revokes_its_tokens(self):
        client = new_namespace("empty")
        admin.ok("DELETE", "namespaces/empty")
        client.expect(401, "GET", "vms")


class Requests(unittest.TestCase):
    def test_paging(self):
        client, names = new_namespace("paged"), [f"page-{it}" for it in range(5)]
        for kind, define in (("vms", vm), ("services", service)):
            for name in names:
                client.ok("POST", kind, define(name))
            pages = [client.names(f"{kind}?limit=2")]
            while (cursor := client.headers["blixard-next-cursor"]) and len(pages) < 5:
                pages.append(client.names(f"{kind}?limit=2&cursor={cursor}"))
            self.assertEqual(pages, [names[:2], names[2:4], names[4:]])
            self.assertEqual(client.names(f"{kind}?search=e-3"), ["page-3"])
            for query in ("limit=0", "limit=1001", "cursor=!"):
                client.expect(400, "GET", f"{kind}?{query}")

    def test_a_request_id_is_executed_once_per_namespace(self):
        first = lab.ok("PUT", "secrets/once?request_id=1", "value")
        lab.ok("DELETE", "secrets/once")
        self.assertEqual(lab.ok("PUT", "secrets/once?request_id=1", "value"), first)
        self.assertNotIn("once", lab.names("secrets"))
        shop.ok("PUT", "secrets/twice?request_id=1", "value")
        self.assertIn("twice", shop.names("secrets"))

    def test_size_limits(self):
        for path in ("vms", "validate"):
            operator.expect(413, "POST", path, "x" * (2 << 20))
        operator.expect(400, "PUT", f"secrets/long?request_id={'x' * 257}", "value")
        operator.expect(400, "GET", "activity?passed_on=true")

    def test_the_rate_limit_is_per_token(self):
        client = new_namespace("busy")
        client.ok("GET", "whoami")
        # Pipelined refusals of a route that needs no quorum are fast enough to reach the limit.
        request = (
            f"GET /metrics HTTP/1.1\r\nauthorization: Bearer {client.token}\r\n\r\n"
        )
        stream, started = client.connection.sock.makefile("rb"), time.monotonic()
        for admitted in range(20_000):
            if admitted % 100 == 0:
                client.connection.send(request.encode() * 100)
            status, headers = stream.readline(), http.client.parse_headers(stream)
            stream.read(int(headers["content-length"]))
            if b" 429 " in status:
                break
            self.assertLessEqual(admitted, 1000 + 200 * (time.monotonic() - started))
        else:
            self.fail("the client did not exceed the rate")
        self.assertGreaterEqual(admitted, 999)
        self.assertEqual(headers["retry-after"], "1")
        viewer.ok("GET", "vms")


unittest.main(warnings="ignore")

//! What keeps teams apart, and what an upgrade keeps.

use std::ops::Bound;

use super::*;
use orchestrator_state::Kind;

impl Api {
    fn keys(&self, kind: Kind) -> Vec<String> {
        self.node.cluster.known().look(|state| {
            state
                .keys(kind, Bound::Unbounded)
                .map(ToString::to_string)
                .collect()
        })
    }
}

#[tokio::test]
async fn resources_keep_their_keys_and_sources_through_an_upgrade() {
    let api = Api::start(9).await;
    api.ok("shop POST vms", vm("web")).await;
    api.refuses("already_exists", "lab POST vms", vm("web"))
        .await;
    api.refuses("not_found", "lab DELETE vms/web?request_id=1", Value::Null)
        .await;
    api.ok(
        "admin PUT gitops?namespace=shop",
        json!({"name": "site", "url": "/r"}),
    )
    .await;
    api.commit(json!({"operations": {"git_synced": ["site", {"drift": [], "managed": ["vm/web"], "handled": 0}]}})).await;
    api.join(SCHEMA).await;
    for token in ["lab", "admin"] {
        api.ok(&format!("{token} POST vms"), vm("web")).await;
    }
    api.ok("shop PUT vms/web", with(vm("web"), &json!({"cpus": 2})))
        .await;
    assert_eq!(
        [api.keys(Kind::Vm), api.keys(Kind::Volume)],
        [["default__web", "lab__web", "web"]; 2]
    );
    assert_eq!(api.get("admin", "vms/shop__web").await["spec"]["cpus"], 2);
    assert_eq!(api.get("admin", "vms/web").await["namespace"], "default");
    assert_eq!(
        column(&api.get("shop", "events").await, "what"),
        ["created", "changed"]
    );
    let plan = api
        .ok(
            "shop POST apply",
            json!({"source": "site", "prune": true, "dry_run": true}),
        )
        .await;
    assert_eq!(column(&plan, "action"), ["prune"]);
}

#[tokio::test]
async fn no_key_reaches_a_node_that_cannot_decode_it() {
    let api = Api::start(9).await;
    api.refuses(
        "upgrade_required",
        "shop POST vms",
        with(vm("web"), &json!({"place": {"tolerates": ["a__b"]}})),
    )
    .await;
    api.refuses(
        "upgrade_required",
        "admin PUT backups?namespace=shop",
        json!({"name": "b", "schedule": "0 3 * * *", "keep": 1}),
    )
    .await;
    api.ok(
        "shop POST vms",
        with(
            vm("web"),
            &json!({"env": {"a__b": "a__b"}, "labels": {"a__b": "c"}}),
        ),
    )
    .await;
}

#[tokio::test]
async fn a_name_never_leads_a_write_into_another_namespace() {
    let api = Api::start(SCHEMA).await;
    for token in ["shop", "admin"] {
        api.ok(&format!("{token} PUT secrets/registry"), json!(token))
            .await;
    }
    assert_eq!(api.keys(Kind::Secret), ["registry", "shop__registry"]);
    api.refuses("invalid", "lab PUT secrets/shop__registry", json!("x"))
        .await;
    api.refuses("invalid", "admin POST namespaces", json!({"name": "a__b"}))
        .await;
    for (code, fields) in [
        ("not_found", json!({"secrets": {"A": "registry"}})),
        ("invalid", json!({"secrets": {"A": "shop__registry"}})),
        ("invalid", json!({"disks": [{"name": "shop__web"}]})),
        (
            "invalid",
            json!({"disks": [{"name": "a", "from": "shop__web@v1"}]}),
        ),
        (
            "forbidden",
            json!({"disks": [{"name": "a", "from": "shop__web.memory"}]}),
        ),
    ] {
        api.refuses(code, "lab POST vms", with(vm("web"), &fields))
            .await;
    }
    api.refuses("in_use", "admin DELETE namespaces/shop", Value::Null)
        .await;
}

#[tokio::test]
async fn a_team_cannot_take_what_the_nodes_or_other_teams_need() {
    let api = Api::start(SCHEMA).await;
    api.ok("shop POST services", service("web")).await;
    for (path, spec) in [
        ("networks", json!({"name": "a", "subnet": "10.20.0.0/24"})),
        ("networks", json!({"name": "a", "subnet": "10.208.0.0/12"})),
        (
            "vms",
            with(vm("a"), &json!({"ports": [{"listen": 22, "to": 22}]})),
        ),
        ("services", with(service("a"), &json!({"listen": 443}))),
        ("ingresses", json!({"name": "a", "service": "web"})),
        (
            "ingresses",
            json!({"name": "a", "service": "web", "host": "a.test", "listen": 443}),
        ),
    ] {
        api.refuses("forbidden", &format!("shop POST {path}"), spec)
            .await;
    }
    let many = Vec::from_iter(
        (0..500).map(|it| json!({"kind": "service", "spec": service(&format!("s{it}"))})),
    );
    let plan = api
        .ok(
            "shop POST apply",
            json!({"dry_run": true, "resources": many}),
        )
        .await;
    assert_eq!(column(&plan, "code")[498..], ["-", "limit_reached"]);
}

#[tokio::test]
async fn a_host_belongs_to_one_namespace_on_every_port() {
    let api = Api::start(SCHEMA).await;
    for team in ["shop", "lab"] {
        api.ok(&format!("{team} POST services"), service("web"))
            .await;
    }
    let route = |host| json!({"name": "site", "service": "web", "host": host});
    let other_port = with(route("shop.test"), &json!({"listen": 8443}));
    api.ok("admin POST ingresses?namespace=shop", other_port)
        .await;
    let taken = api.send("lab POST ingresses", route("shop.test")).await.1;
    assert!(taken["error"]["message"].is_string(), "{taken}");
    api.ok("lab POST ingresses", route("lab.test")).await;
    let own = with(route("shop.test"), &json!({"name": "plain"}));
    api.ok("shop POST ingresses", own).await;
}

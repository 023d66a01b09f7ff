//! `POST /v1/apply`.

use super::*;

impl Api {
    async fn apply(&self, options: &Value, resources: &[(&str, Value)]) -> Value {
        let resources = Vec::from_iter(
            resources
                .iter()
                .map(|(kind, spec)| json!({"kind": kind, "spec": spec})),
        );
        self.ok(
            "shop POST apply",
            with(json!({"resources": resources}), options),
        )
        .await
    }
}

#[tokio::test]
async fn a_set_is_ordered_and_checked_before_anything_changes() {
    let api = Api::start(SCHEMA).await;
    let route = |service| {
        (
            "ingress",
            json!({"name": "web", "service": service, "listen": 18081}),
        )
    };
    for (bad, code) in [
        (route("missing"), "not_found"),
        (("service", service("web")), "invalid"),
        (
            ("function", json!({"name": "f", "runtime": "provided"})),
            "upload_required",
        ),
    ] {
        assert_eq!(
            column(
                &api.apply(&json!({}), &[bad, ("service", service("web"))])
                    .await,
                "code"
            ),
            ["-", code]
        );
        assert_eq!(api.get("shop", "services").await, json!([]));
    }
    for action in ["create", "none"] {
        assert_eq!(
            column(
                &api.apply(&json!({}), &[route("web"), ("service", service("web"))])
                    .await,
                "action"
            ),
            [action; 2]
        );
    }
}

#[tokio::test]
async fn a_resource_has_one_source() {
    let (api, set) = (Api::start(SCHEMA).await, [("service", service("web"))]);
    api.apply(&json!({"source": "a"}), &set).await;
    assert_eq!(
        api.apply(&json!({"source": "b"}), &set).await[0]["code"],
        "owned_by_other"
    );
    api.apply(&json!({"source": "a"}), &[]).await;
    assert_eq!(
        api.apply(&json!({"source": "b"}), &set).await[0]["code"],
        Value::Null
    );
    assert_eq!(
        api.apply(&json!({"source": "a", "prune": true}), &[]).await,
        json!([])
    );
}

#[tokio::test]
async fn pruning_takes_only_owned_resources_and_not_all_without_approval() {
    let (api, prune) = (
        Api::start(SCHEMA).await,
        json!({"source": "a", "prune": true}),
    );
    let set = ["a", "b", "c"].map(|it| ("service", service(it)));
    api.ok("shop POST services", service("manual")).await;
    api.apply(&prune, &set).await;
    for (options, declared, left) in [
        (json!({"dry_run": true}), 1, "a b c manual"),
        (json!({"partial": true}), 1, "a b c manual"),
        (json!({}), 0, "a b c manual"),
        (json!({"keep": ["service/b"]}), 1, "a b manual"),
        (json!({"allow_prune_all": true}), 0, "manual"),
    ] {
        api.apply(&with(prune.clone(), &options), &set[..declared])
            .await;
        assert_eq!(
            column(&api.get("shop", "services").await, "name").join(" "),
            left,
            "{options}"
        );
    }
}

#[tokio::test]
async fn omitted_fields_keep_what_operators_set() {
    let api = Api::start(SCHEMA).await;
    let deployment =
        json!({"name": "web", "template": {"disks": [{"name": "d"}], "health": {"port": 80}}});
    let set = [("vm", vm("db")), ("deployment", deployment.clone())];
    api.apply(&json!({}), &set).await;
    api.ok("shop POST deployments/web/scale", json!(5)).await;
    api.ok("shop PATCH volumes/db", json!({"size_gb": 3})).await;
    let outcomes = api.apply(&json!({}), &set).await;
    assert_eq!(
        (column(&outcomes, "action"), column(&outcomes, "error")),
        (vec!["none"; 2], vec!["-"; 2])
    );
    let outcomes = api
        .apply(
            &json!({}),
            &[("deployment", with(deployment, &json!({"replicas": 1})))],
        )
        .await;
    assert_eq!(outcomes[0]["changes"], json!(["replicas: 5 -> 1"]));
}

#[tokio::test]
async fn a_stale_declaration_is_refused_as_stale_and_not_for_what_it_would_undo() {
    let api = Api::start(SCHEMA).await;
    let route = |service| json!({"name": "web", "service": service, "listen": 18081});
    let set = [
        ("service", service("old")),
        ("service", service("new")),
        ("ingress", route("old")),
    ];
    api.apply(&json!({}), &set).await;
    let revision = api.get("shop", "revision").await["revision"].take();
    api.apply(&json!({}), &[("ingress", route("new"))]).await;
    api.ok("shop DELETE services/old", Value::Null).await;
    for dry_run in [true, false] {
        let request =
            json!({"dry_run": dry_run, "resources": [{"kind": "ingress", "spec": route("old")}]});
        let line = format!("shop POST apply?if_revision={revision}");
        api.refuses("concurrent_change", &line, request).await;
    }
}

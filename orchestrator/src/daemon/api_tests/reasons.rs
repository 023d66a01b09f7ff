//! Errors have reasons, and a status shows what its user wrote.

use super::*;

impl Api {
    async fn reason(&self, line: &str, body: Value) -> Value {
        self.send(line, body).await.1["error"]["reason"].take()
    }
}

#[tokio::test]
async fn every_route_gives_a_listed_reason_for_a_bad_request() {
    let api = Api::start(SCHEMA).await;
    let document = api.get("nobody", "/openapi.json").await;
    let error = &document["components"]["schemas"]["Error"]["properties"]["error"];
    let listed = error["properties"]["reason"]["enum"].as_array().unwrap();
    let manual = include_str!("../../../../docs/reference/blixard.md");
    for reason in listed.iter().filter_map(Value::as_str) {
        assert!(manual.contains(&format!("`{reason}`")), "{reason}");
    }
    for (path, methods) in document["paths"].as_object().unwrap() {
        let parts = path.split('/');
        let parts = parts.map(|it| if it.starts_with('{') { "%FF" } else { it });
        let bad_path = Vec::from_iter(parts).join("/");
        for method in methods.as_object().unwrap().keys() {
            // Without a parameter to spoil, a request of the admin would succeed.
            let token = if bad_path == *path { "nobody" } else { "admin" };
            let line = format!("{token} {} {bad_path}", method.to_uppercase());
            let reason = api.reason(&line, json!("not an object")).await;
            assert!(listed.contains(&reason), "{line}: {reason}");
        }
    }
}

#[tokio::test]
async fn a_reason_refines_the_released_code() {
    let api = Api::start(SCHEMA).await;
    api.ok("shop POST vms", vm("web")).await;
    api.ok("shop POST vms/web/want", json!({"wanted": "stopped"}))
        .await;
    for (line, code, reason) in [
        ("shop GET later", "not_found", "no_route"),
        ("shop GET vms/absent", "not_found", "not_found"),
        ("shop POST vms/web/migrate", "conflict", "vm_not_running"),
        ("shop GET vms/web/usage", "conflict", "vm_not_running"),
    ] {
        api.refuses(code, line, json!({})).await;
        assert_eq!(api.reason(line, json!({})).await, reason, "{line}");
    }
    let suspend = api.reason("shop POST vms/web/want", json!({"wanted": "suspended"}));
    assert_eq!(suspend.await, "vm_not_running");
}

#[tokio::test]
async fn a_status_has_the_class_and_the_autoscaling_rules_as_written() {
    let api = Api::start(SCHEMA).await;
    let durable = json!({"storage_class": "durable"});
    api.ok("shop POST vms", with(vm("db"), &durable)).await;
    let db = api.get("shop", "vms/db").await;
    assert_eq!(db["storage_class"], "durable");
    assert_eq!(db["settings"]["storage_class"], "replicated");
    assert_eq!(db["settings"]["storage_pool"], "store");

    let volume = api.get("shop", "volumes/db").await;
    assert_eq!(volume["storage_class"], "durable");
    assert_eq!(volume.get("ceph_pool"), None);
    assert_eq!([&volume["class"], &volume["pool"]], ["replicated", "store"]);

    let plain = json!({"kind": "volume", "spec": {"name": "db", "size_gb": volume["size_gb"], "class": "glidefs"}});
    let outcomes = api
        .ok(
            "shop POST apply",
            json!({"resources": [plain], "dry_run": true}),
        )
        .await;
    assert_eq!(
        outcomes[0]["changes"],
        json!([r#"class: "durable" -> "glidefs""#])
    );

    let rules = json!({"min": 1, "max": 3, "requests": 10, "scale_down_after_s": 60});
    let template = json!({"disks": [{"name": "root"}], "health": {"port": 80}});
    let web = json!({"name": "web", "autoscale": rules, "template": with(template, &durable)});
    api.ok("shop POST deployments", web).await;
    let mut web = api.get("shop", "deployments/web").await;
    assert_eq!(web["autoscale"], rules);
    assert_eq!(web["storage_class"], "durable");
    // A released client changes the rules in the template, and sends the spec back.
    web["spec"]["template"]["autoscale"]["max"] = 5.into();
    api.ok("shop PUT deployments", web["spec"].take()).await;
    let web = api.get("shop", "deployments/web").await;
    assert_eq!(web["autoscale"]["max"], 5);
}

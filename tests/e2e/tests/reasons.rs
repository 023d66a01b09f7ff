//! A real server's errors have their reasons, and the typed client reads them.

use std::time::Duration;

use anyhow::Result;
use glidefs_client::ResponseError;
use glidefs_client::types::{OperationStatus, Reason};
use glidefs_volume::SNAPSHOTS_MAX;
use serde_json::{Value, json};
use test_harness::pages::PAGE_BYTES;
use test_harness::server::{Server, wait_until};
use test_harness::site::Site;

/// `line` is the method and the path below `/api`.
fn refuses(server: &Server, line: &str, body: &Value, expected: (u16, Reason)) -> Result<()> {
    let (method, path) = line.split_once(' ').expect("two words");
    let response = server.ask(method, &format!("/api/{path}"), Some(body))?;
    let error = ResponseError::parse(response.status.try_into()?, response.body.as_bytes());
    let found = error.map(|it| (response.status, it.reason));
    assert_eq!(found, Some(expected), "{line}: {}", response.body);
    // The client would also infer some reasons from the message.
    assert_eq!(response.json()?["error"]["reason"], json!(expected.1));
    Ok(())
}

fn create(server: &Server, name: &str) -> Result<()> {
    let path = format!("/api/exports/{name}");
    server.ask_for_success("PUT", &path, Some(&json!({"size_gb": 1})))?;
    Ok(())
}

fn snapshot(server: &Server, export: &str, name: &str) -> Result<Value> {
    let path = format!("/api/exports/{export}/snapshots");
    server.ask_for_success("POST", &path, Some(&json!({"name": name})))
}

#[test]
fn refusals_have_their_reasons_with_one_shard_and_with_several() -> Result<()> {
    for shards in [1, 3] {
        let site = Site::with(|settings| settings.shards = shards)?;
        let server = &site.server;
        for name in ["a", "b", "c"] {
            create(server, name)?;
        }
        snapshot(server, "a", "v1")?;
        let group = json!({"with": ["c"]});
        server.ask_for_success("PUT", "/api/exports/b/group", Some(&group))?;
        let _client = server.connect("used")?;
        #[rustfmt::skip]
        let cases = [
            ("GET later", json!({}), 404, Reason::NoRoute),
            ("PATCH exports/a", json!({}), 405, Reason::MethodNotAllowed),
            ("PUT exports/a", json!({"size_gb": -1}), 400, Reason::Invalid),
            ("GET exports/absent", json!({}), 404, Reason::ExportNotFound),
            ("GET exports/a/snapshots/v2", json!({}), 404, Reason::SnapshotNotFound),
            ("POST exports/absent/restore", json!({"snapshot": "v1"}), 404, Reason::ExportNotFound),
            ("GET groups/absent", json!({}), 404, Reason::GroupNotFound),
            ("GET operations/absent", json!({}), 404, Reason::NotFound),
            ("POST exports/a/snapshots", json!({"name": "v1"}), 409, Reason::AlreadyExists),
            ("POST exports/a/fork", json!({"name": "b"}), 409, Reason::AlreadyExists),
            ("POST exports/a/fork", json!({"name": "d", "snapshot": "v2"}), 409, Reason::SnapshotNotFound),
            ("POST exports/a/restore", json!({"snapshot": "v2"}), 409, Reason::SnapshotNotFound),
            // The restore has released the volume.
            ("POST exports/a/fork", json!({"name": "d", "snapshot": "v2"}), 409, Reason::SnapshotNotFound),
            ("POST exports/used/detach", json!({}), 409, Reason::InUse),
            ("DELETE exports/b?purge=true", json!({}), 409, Reason::InGroup),
            ("POST exports/a/fence", json!({"expected_epoch": 99}), 409, Reason::PreconditionFailed),
        ];
        for (line, body, status, reason) in cases {
            refuses(server, line, &body, (status, reason))?;
        }

        let begun = server.ask_for_success("DELETE", "/api/exports/used?wait=false", None)?;
        let call = || glidefs_client::server::operation(begun["id"].as_str().expect("an ID"));
        let reason = || server.call(call().returning::<OperationStatus>());
        let has_failed = || reason().is_ok_and(|it| it.operation.error.is_some());
        assert!(wait_until(Duration::from_secs(60), has_failed));
        assert_eq!(reason()?.reason, Some(Reason::InUse));
    }
    Ok(())
}

#[test]
fn a_full_list_of_snapshots_has_its_reason() -> Result<()> {
    let site = Site::on_files()?;
    create(&site.server, "a")?;
    for number in 0..SNAPSHOTS_MAX {
        snapshot(&site.server, "a", &format!("v{number}"))?;
    }
    let (line, body) = ("POST exports/a/snapshots", json!({"name": "more"}));
    refuses(&site.server, line, &body, (409, Reason::SnapshotLimit))
}

#[test]
fn both_sides_of_a_takeover_have_their_reasons() -> Result<()> {
    let site = Site::new()?;
    let mut settings = site.settings.clone();
    settings.cache_dir = site.path("other-cache");
    let (old, new) = (
        &site.server,
        &Server::start(&site.path("other"), &settings)?,
    );
    let mut client = old.connect("a")?;
    let (nothing, stale) = (json!({}), json!({"force": true, "expected_epoch": 99}));
    for line in ["POST exports/a/drain", "POST exports/a/snapshots"] {
        refuses(new, line, &nothing, (409, Reason::NotOwner))?;
    }
    let promote = "POST exports/a/promote";
    refuses(new, promote, &stale, (409, Reason::PreconditionFailed))?;

    new.take_over("a")?;
    // The old owner notices at its next publish, which is after this write and at the latest during the drain.
    client.write(0, &[1; PAGE_BYTES])?;
    let drained = old.ask("POST", "/api/exports/a/drain", None)?;
    assert_eq!(drained.json()?["error"]["reason"], "fenced", "{drained:?}");
    refuses(old, promote, &nothing, (409, Reason::Fenced))?;
    client.disconnect()?;
    let is_unused = || old.export("a").is_ok_and(|it| it["clients"] == 0);
    assert!(wait_until(Duration::from_secs(60), is_unused));
    let expected = (409, Reason::UnpublishedWrites);
    refuses(old, "DELETE exports/a", &nothing, expected)
}

#[test]
fn openapi_and_the_manual_list_every_reason() -> Result<()> {
    let document = Site::on_files()?
        .server
        .ask_for_success("GET", "/openapi.json", None)?;
    let schemas = &document["components"]["schemas"];
    let field = &schemas["ErrorBody"]["properties"]["reason"];
    assert_eq!(field["$ref"], "#/components/schemas/Reason");
    let reasons = schemas["Reason"]["enum"].as_array().expect("a list");
    assert!(reasons.contains(&json!("fenced")));
    let manual = include_str!("../../../docs/reference/http-api.md");
    let (_, errors) = manual.split_once("\n## Errors").expect("the section");
    for reason in reasons.iter().filter_map(Value::as_str) {
        assert!(errors.contains(&format!("`{reason}`")), "{reason}");
    }
    Ok(())
}

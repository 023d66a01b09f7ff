//! The whole API in one process: the real routes, gateway, service and Raft, with no VMs and an empty GlideFS.

mod apply;
mod kinds;
mod namespaces;
mod reasons;

use axum::body::Body;
use blixard_api::client::{Address, Client};
use blixard_api::config::{Accelerator, Config};
use hyper::{HeaderMap, StatusCode};
use serde_json::{Value, json};
use tower::ServiceExt as _;

use super::*;
use orchestrator_state::Change;

struct Api {
    node: Node,
    router: axum::Router,
    _data: tempfile::TempDir,
}

impl Api {
    /// The tokens are `admin`, `viewer`, and an operator of each of the namespaces `shop`, `lab` and `full`.
    async fn start(schema: u32) -> Box<Self> {
        let data = tempfile::tempdir().unwrap();
        let node = assemble(data.path()).await;
        let api = Box::new(Self {
            router: server::public_routes(&node, server::gateway::Trust::Token),
            node,
            _data: data,
        });
        api.join(schema).await;
        let mut tokens = ["admin", "viewer"]
            .map(|it| json!({"name": it, "role": it}))
            .to_vec();
        for (name, quota) in [
            ("shop", json!({})),
            ("lab", json!({})),
            ("full", json!({"vms": 0, "functions": 0, "storage_mb": 0})),
        ] {
            api.commit(json!({"tenancy": {"put_namespace": {"name": name, "quota": quota}}}))
                .await;
            tokens.push(json!({"name": name, "role": "operator", "namespace": name}));
        }
        for token in tokens {
            let hash = blake3::hash(token["name"].as_str().unwrap().as_bytes()).to_string();
            api.commit(json!({"tenancy": {"create_token": {"token": token, "hash": hash}}}))
                .await;
        }
        api
    }

    async fn join(&self, schema: u32) {
        let resources = json!({"cpus": 8, "memory_mb": 8192});
        self.commit(json!({"join": {"node": self.node.cluster.me, "name": "n1", "resources": resources, "schema": schema}})).await;
    }

    async fn commit(&self, change: Value) {
        self.node
            .cluster
            .submit(None, serde_json::from_value::<Change>(change).unwrap())
            .await
            .unwrap();
    }

    /// `line` is the token, the method and the path below `/v1`.
    async fn send(&self, line: &str, body: Value) -> (HeaderMap, Value) {
        let [token, method, path] = Vec::from_iter(line.split(' '))[..] else {
            panic!("{line}")
        };
        let request = hyper::Request::builder()
            .method(method)
            .uri(if path.starts_with('/') {
                path.to_owned()
            } else {
                format!("/v1/{path}")
            })
            .header("authorization", format!("Bearer {token}"))
            .header("content-type", "application/json");
        let response = self
            .router
            .clone()
            .oneshot(request.body(Body::from(body.to_string())).unwrap());
        let (head, body) = response.await.unwrap().into_parts();
        (
            head.headers,
            serde_json::from_slice(&axum::body::to_bytes(body, usize::MAX).await.unwrap()).unwrap(),
        )
    }

    async fn ok(&self, line: &str, body: Value) -> Value {
        let response = self.send(line, body).await.1;
        assert!(response["error"].is_null(), "{line}: {response}");
        response
    }

    async fn get(&self, token: &str, path: &str) -> Value {
        self.ok(&format!("{token} GET {path}"), Value::Null).await
    }

    async fn refuses(&self, code: &str, line: &str, body: Value) {
        let response = self.send(line, body).await.1;
        assert_eq!(response["error"]["code"], code, "{line}: {response}");
    }
}

async fn assemble(data: &Path) -> Node {
    let (config, socket) = (Config::default(), data.join("glidefs.sock"));
    let absent = axum::Router::new().fallback(async || StatusCode::NOT_FOUND);
    tokio::spawn(axum::serve(UnixListener::bind(&socket).unwrap(), absent).into_future());
    let cluster = Cluster::open(Stored::open(data).unwrap(), Peers::new(None), config.raft)
        .await
        .unwrap();
    cluster.found("").await.unwrap();
    cluster.wait_for_a_leader().await.unwrap();
    let node_key = NodeKey::load_or_create(data).unwrap();
    tokio::spawn(
        KeyAgent {
            cluster: cluster.clone(),
            node_key,
            data: data.into(),
            tls: None,
        }
        .run(),
    );
    let parts = assembly::NodeParts {
        cluster,
        hypervisor: Qemu {
            program: String::new(),
            version: (7, 2),
            accelerator: Accelerator::Tcg,
            machines: data.join("machines"),
            logs: data.join("logs"),
            disks: data.into(),
        },
        disks: GlideFs {
            api: Client {
                address: Address::Unix(socket),
                token: None,
            },
            socket: data.into(),
        },
        identity: None,
        address: None,
    };
    let node = parts
        .assemble(&config, data, PciDevices::default())
        .await
        .unwrap();
    node.is_ready.send_replace(true);
    tokio::spawn(assembly::run_tasks(&node));
    node
}

/// One field of each item in a list.
fn column<'a>(list: &'a Value, field: &str) -> Vec<&'a str> {
    list.as_array()
        .unwrap()
        .iter()
        .map(|it| it[field].as_str().unwrap_or("-"))
        .collect()
}

fn vm(name: &str) -> Value {
    json!({"name": name, "disks": [{"name": name}]})
}

fn service(name: &str) -> Value {
    json!({"name": name, "selector": {"app": "web"}, "port": 80})
}

fn with(mut object: Value, fields: &Value) -> Value {
    object
        .as_object_mut()
        .unwrap()
        .extend(fields.as_object().unwrap().clone());
    object
}

#[tokio::test]
async fn every_reference_in_the_openapi_document_resolves() {
    let document = Api::start(SCHEMA)
        .await
        .get("nobody", "/openapi.json")
        .await;
    assert_eq!(document["paths"]["/v1/tokens"]["get"]["x-role"], "admin");
    for reference in document.to_string().split("\"$ref\":\"#").skip(1) {
        let pointer = reference.split('"').next().unwrap();
        assert!(document.pointer(pointer).is_some(), "{pointer}");
    }
}

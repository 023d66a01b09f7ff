//! The suite that every kind passes.

use std::marker::PhantomData;

use blixard_api::access::AccessRole;
use blixard_api::requests::Options;

use super::*;
use orchestrator_service::Caller;
use orchestrator_service::resources::Rules;
use orchestrator_state::Kind;

/// These kinds need GlideFS, Ceph or a hypervisor, so the suite writes only their commands. The scenarios cover the rest.
const EXTERNAL: [Kind; 4] = [Kind::Volume, Kind::Bucket, Kind::Function, Kind::Image];

macro_rules! suite {
    (@test Network) => { suite!(@define Network #[test_attributes::tier(standard)] #[test_attributes::requires(root, "ip")]); };
    (@test $kind:ident) => { suite!(@define $kind); };
    (@define $kind:ident $(#[$attribute:meta])*) => {
        $(#[$attribute])*
        #[tokio::test]
        async fn $kind() {
            Suite::<blixard_api::kinds::$kind>::run().await;
        }
    };
    ($($kind:ident)*) => { $(suite!(@test $kind);)* };
}

mod passes {
    use super::Suite;

    blixard_api::with_kinds!(suite);
}

struct Suite<K>(Box<Api>, PhantomData<K>);

impl<K: Rules> Suite<K> {
    async fn run() {
        let suite = Self(Api::start(SCHEMA).await, PhantomData);
        let connection = json!({"monitors": "m", "user": "u", "key": "k"});
        suite.0.commit(json!({"ceph": {"connect": {"fsid": "f", "connection": connection, "journal_key": "k"}}})).await;
        for team in ["shop", "lab", "full"] {
            suite
                .0
                .ok(&format!("{team} POST services"), service("target"))
                .await;
            suite
                .0
                .ok(&format!("{team} PUT secrets/target"), json!("value"))
                .await;
        }
        suite.dry_run_changes_nothing().await;
        suite.create_wakes_a_watch().await;
        suite.roles_and_quotas_hold().await;
        if K::INFO.is_namespaced {
            suite.namespaces_are_apart().await;
        }
        suite.update_shows().await;
        suite.stale_update_is_refused().await;
        suite.pages_cover_the_list().await;
        suite.delete_removes_only_its_own().await;
    }

    async fn dry_run_changes_nothing(&self) {
        let outcome = self.plan("shop", 0).await;
        assert!(
            outcome["error"].is_null() && outcome["action"] != "none",
            "{outcome}"
        );
        self.0
            .refuses(
                "not_found",
                &Self::line("shop", "GET", "/thing"),
                Value::Null,
            )
            .await;
    }

    async fn create_wakes_a_watch(&self) {
        let watch = async {
            let mut after = 0;
            loop {
                let line = format!(
                    "{}&search=thing&after={after}",
                    Self::line("shop", "GET", "")
                );
                let (headers, list) = self.0.send(&line, Value::Null).await;
                let revision = headers["blixard-revision"]
                    .to_str()
                    .unwrap()
                    .parse()
                    .unwrap();
                assert!(revision > std::mem::replace(&mut after, revision));
                // An image is added first, and becomes ready with a second change.
                if list != json!([]) && list[0]["is_ready"] != false {
                    return list;
                }
            }
        };
        let (list, ()) = tokio::join!(watch, self.write("shop", 0));
        assert_eq!(list, json!([self.read("shop").await]));
        assert!(!list.to_string().contains("__"), "a key in {list}");
        if K::IS_CREATED_FROM_SPEC {
            self.0
                .refuses(
                    "already_exists",
                    &Self::line("shop", "POST", ""),
                    Self::spec("shop", 0),
                )
                .await;
        }
        // A secret's value is never compared.
        assert_eq!(
            self.plan("shop", 0).await["action"] == "none",
            K::KIND != Kind::Secret
        );
    }

    async fn roles_and_quotas_hold(&self) {
        let plural = K::INFO.plural;
        self.0
            .refuses(
                "unauthenticated",
                &format!("nobody GET {plural}"),
                Value::Null,
            )
            .await;
        let listed = self
            .0
            .send(&format!("viewer GET {plural}"), Value::Null)
            .await
            .1;
        assert_eq!(listed.is_array(), K::READER == AccessRole::Viewer);
        let lesser = if K::WRITER == AccessRole::Admin {
            "shop"
        } else {
            "viewer"
        };
        self.0
            .refuses(
                "forbidden",
                &format!("{lesser} DELETE {plural}/thing"),
                Value::Null,
            )
            .await;
        let request = json!({"resources": [{"kind": K::INFO.name, "spec": Self::spec("shop", 1)}]});
        let response = self
            .0
            .send(&format!("{lesser} POST apply"), request)
            .await
            .1;
        assert!(
            response["error"]["code"] == "forbidden" || response[0]["code"] == "forbidden",
            "{response}"
        );
        let counts = self.0.get("admin", "namespaces/shop").await["used"]
            != self.0.get("admin", "namespaces/lab").await["used"];
        assert_eq!(
            self.plan("full", 0).await["code"] == "quota_exceeded",
            counts
        );
    }

    async fn namespaces_are_apart(&self) {
        let plural = K::INFO.plural;
        for line in ["GET", "DELETE"]
            .into_iter()
            .flat_map(|it| ["/thing", "/shop__thing"].map(|name| Self::line("lab", it, name)))
        {
            self.0
                .refuses("not_found", &format!("{line}&request_id=1"), Value::Null)
                .await;
        }
        assert_eq!(
            self.0.get("lab", &format!("{plural}?search=thing")).await,
            json!([])
        );
        assert_eq!(
            self.0.get("viewer", &format!("{plural}/thing")).await["namespace"],
            "shop"
        );
        self.write("lab", 0).await;
        self.0
            .refuses(
                "ambiguous_name",
                &format!("viewer GET {plural}/thing"),
                Value::Null,
            )
            .await;
        assert_eq!(
            self.0.get("viewer", &format!("{plural}/lab__thing")).await["namespace"],
            "lab"
        );
        assert_eq!(
            column(
                &self
                    .0
                    .get("viewer", &format!("{plural}?search=thing"))
                    .await,
                "namespace"
            ),
            ["lab", "shop"]
        );
    }

    async fn update_shows(&self) {
        if K::KIND == Kind::Token {
            return assert_eq!(self.plan("shop", 1).await["code"], "already_exists");
        }
        let (before, theirs) = (self.read("shop").await, self.read("lab").await);
        self.write("shop", 1).await;
        assert_eq!(self.read("shop").await == before, K::KIND == Kind::Secret);
        assert_eq!(self.read("lab").await == theirs, K::INFO.is_namespaced);
    }

    async fn stale_update_is_refused(&self) {
        // A token cannot be updated.
        if EXTERNAL.contains(&K::KIND) && K::KIND != Kind::Volume || K::KIND == Kind::Token {
            return;
        }
        let revision = self.0.get("shop", "revision").await["revision"].take();
        let put = format!("{}&if_revision={revision}", Self::line("shop", "PUT", ""));
        // A change to another resource is no conflict.
        self.0.ok("lab POST services", service("other")).await;
        if K::KIND == Kind::Volume {
            self.write("shop", 1).await;
        } else {
            self.0.ok(&put, Self::spec("shop", 0)).await;
        }
        let written = self.read("shop").await;
        self.0
            .refuses("concurrent_change", &put, Self::spec("shop", 1))
            .await;
        assert_eq!(self.read("shop").await, written);
    }

    async fn pages_cover_the_list(&self) {
        let (mut items, mut cursor) = (Vec::new(), Some(String::new()));
        while let Some(query) = cursor.filter(|_| items.len() < 20) {
            let (headers, page) = self
                .0
                .send(
                    &format!("admin GET {}?limit=1{query}", K::INFO.plural),
                    Value::Null,
                )
                .await;
            assert_eq!(page.as_array().unwrap().len(), 1);
            items.push(page[0].clone());
            cursor = headers
                .get("blixard-next-cursor")
                .map(|it| format!("&cursor={}", it.to_str().unwrap()));
        }
        assert_eq!(json!(items), self.0.get("admin", K::INFO.plural).await);
    }

    async fn delete_removes_only_its_own(&self) {
        let team = if K::INFO.is_namespaced { "lab" } else { "shop" };
        if K::KIND == Kind::Bucket {
            self.0
                .commit(json!({"ceph": {"delete_bucket": "lab__thing"}}))
                .await;
        } else {
            self.0
                .ok(&Self::line(team, "DELETE", "/thing"), Value::Null)
                .await;
        }
        let is_left = |key: &str| {
            self.0.node.cluster.known().look(|state| {
                let key = key.parse().unwrap();
                state.contains(K::KIND, &key) && !K::is_deleting(state, &key)
            })
        };
        assert_eq!(
            ["thing", "lab__thing", "shop__thing"].map(is_left),
            [false, false, K::INFO.is_namespaced]
        );
    }

    async fn write(&self, team: &str, version: usize) {
        let (node, spec) = (&self.0.node, Self::spec(team, version));
        if EXTERNAL.contains(&K::KIND) {
            let caller = Caller::local_operator(team.parse().unwrap());
            let spec = node
                .admit_spec::<K>(&caller, serde_json::from_value(spec).unwrap(), None)
                .await
                .unwrap();
            node.record::<K>(spec, &Options::default()).await.unwrap();
        } else {
            self.0
                .ok(&Self::line(team, ["POST", "PUT"][version], ""), spec)
                .await;
        }
    }

    async fn read(&self, team: &str) -> Value {
        self.0
            .ok(&Self::line(team, "GET", "/thing"), Value::Null)
            .await
    }

    async fn plan(&self, team: &str, version: usize) -> Value {
        let request = json!({"dry_run": true, "resources": [{"kind": K::INFO.name, "spec": Self::spec(team, version)}]});
        self.0
            .ok(
                &format!("{} POST apply?namespace={team}", Self::token(team)),
                request,
            )
            .await[0]
            .take()
    }

    fn spec(team: &str, version: usize) -> Value {
        let fields = K::SAMPLE.map(|it| serde_json::from_str(&it.replace("NS", team)).unwrap());
        fields[..=version]
            .iter()
            .fold(json!({"name": "thing"}), with)
    }

    fn token(team: &str) -> &str {
        if K::WRITER == AccessRole::Admin {
            "admin"
        } else {
            team
        }
    }

    fn line(team: &str, method: &str, rest: &str) -> String {
        format!(
            "{} {method} {}{rest}?namespace={team}",
            Self::token(team),
            K::INFO.plural
        )
    }
}

//! Every operation of the public API, with the access that it needs and its types. The gateway refuses a route that is not
//! listed here, and the OpenAPI document is generated from this table.

use std::collections::BTreeMap;

use blixard_api::access::AccessRole::{Admin, Operator, Viewer};
use blixard_api::definition::VmDefinition;
use blixard_api::image::Image;
use blixard_api::model::Name;
use blixard_api::{
    access::*, deployment::*, failover::*, function::*, network::*, operations::*, recovery::*,
    requests::*, resources::*, storage::*, volume::*,
};
use serde_json::{Value, from_slice};

use super::openapi::{Schema, list, of};
use crate::state::{Footprint, Kind, State};
use Scope::{Anywhere, Cluster, Diagnostics, Events, List, Object, Paged};

/// What an operation touches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// Nothing of another namespace, or only what its body names.
    Anywhere,
    /// The whole cluster: refused to a token of one namespace.
    Cluster,
    /// Like `Cluster`, and available without a quorum.
    Diagnostics,
    /// The resource that the first path parameter names.
    Object(Kind),
    /// A list that the gateway filters and pages.
    List(Kind),
    /// A list that its handler filters and pages.
    Paged(Kind),
    Events,
}

/// Finds the names in a request, from the name in its path and its body.
type Inspect = fn(&State, Option<&Name>, &[u8]) -> serde_json::Result<Footprint>;

pub(super) struct Operation {
    /// The methods, separated by `|`, and the path.
    pub(super) route: &'static str,
    pub(super) summary: &'static str,
    pub(super) role: AccessRole,
    pub(super) scope: Scope,
    pub(super) request: Option<Schema>,
    pub(super) response: Output,
    pub(super) inspect: Option<Inspect>,
    pub(super) is_audited: bool,
}

#[derive(Clone, Copy)]
pub(super) enum Output {
    Json(Schema),
    Page(Schema),
    Bytes,
    Upgrade,
}

const fn op(
    route: &'static str,
    role: AccessRole,
    scope: Scope,
    summary: &'static str,
) -> Operation {
    Operation {
        route,
        summary,
        role,
        scope,
        request: None,
        response: Output::Json(of::<Done>),
        inspect: None,
        is_audited: !matches!(role, Viewer),
    }
}

impl Operation {
    const fn takes(self, schema: Schema) -> Self {
        Self {
            request: Some(schema),
            ..self
        }
    }

    const fn returns(self, schema: Schema) -> Self {
        self.sends(Output::Json(schema))
    }

    const fn lists<T: utoipa::ToSchema>(self) -> Self {
        self.sends(Output::Page(list::<T>)).unaudited()
    }

    const fn sends(self, response: Output) -> Self {
        Self { response, ..self }
    }

    const fn names(self, inspect: Inspect) -> Self {
        Self {
            inspect: Some(inspect),
            ..self
        }
    }

    const fn unaudited(self) -> Self {
        Self {
            is_audited: false,
            ..self
        }
    }

    pub(super) fn methods_and_path(&self) -> (std::str::Split<'static, char>, &'static str) {
        let (methods, path) = self.route.split_once(' ').unwrap_or_default();
        (methods.split('|'), path)
    }

    pub(super) fn find(method: &str, path: &str) -> Option<&'static Self> {
        OPERATIONS.iter().find(|it| {
            let (mut methods, own) = it.methods_and_path();
            own == path && methods.any(|it| it == method || (it, method) == ("GET", "HEAD"))
        })
    }
}

macro_rules! resource {
    ($kind:ident) => {
        |state, _, body| Ok(Footprint::of(state, &Resource::$kind(from_slice(body)?)))
    };
}

const VM: Scope = Object(Kind::Vm);
const VOLUME: Scope = Object(Kind::Volume);
const FUNCTION: Scope = Object(Kind::Function);
const DEPLOYMENT: Scope = Object(Kind::Deployment);
const ANY: Schema = of::<Value>;

#[rustfmt::skip]
pub(super) static OPERATIONS: &[Operation] = &[
    op("GET /v1/vms", Viewer, Paged(Kind::Vm), "List VMs").lists::<VmStatus>(),
    op("POST /v1/vms", Operator, Anywhere, "Create a VM").takes(of::<VmDefinition>).names(resource!(Vm)),
    op("GET /v1/vms/{name}", Viewer, VM, "Show a VM, or wait for its next change").returns(of::<VmStatus>),
    op("PUT /v1/vms/{name}", Operator, VM, "Change a stopped VM").takes(of::<VmDefinition>).names(resource!(Vm)),
    op("POST /v1/vms/{name}/want", Operator, VM, "Start, stop, sleep, suspend or delete a VM").takes(of::<SetState>),
    op("POST /v1/vms/{name}/restart", Operator, VM, "Restart a VM").takes(of::<Restart>).names(restart),
    op("POST /v1/vms/{name}/migrate", Operator, VM, "Migrate a VM").takes(of::<Migrate>),
    op("DELETE /v1/vms/{name}/migrate", Operator, VM, "Cancel a migration"),
    op("POST /v1/vms/{name}/failover", Operator, VM, "Move a VM off a lost or broken node").takes(of::<FailOver>),
    op("POST /v1/vms/{name}/fork", Operator, VM, "Fork a VM").takes(of::<Fork>).names(fork),
    op("GET /v1/vms/{name}/snapshots", Viewer, VM, "List a VM's snapshots").lists::<Snapshot>(),
    op("POST /v1/vms/{name}/snapshots", Operator, VM, "Snapshot a VM").takes(of::<TakeSnapshot>).returns(of::<TakeSnapshot>),
    op("DELETE /v1/vms/{name}/snapshots/{snapshot}", Operator, VM, "Delete a snapshot").returns(ANY),
    op("GET /v1/vms/{name}/plan", Viewer, VM, "Rank the nodes for a VM").returns(of::<Plan>),
    op("GET /v1/vms/{name}/log", Viewer, VM, "Read the console log").sends(Output::Bytes),
    op("GET /v1/vms/{name}/log-tail", Viewer, VM, "Read the console log from a cursor").sends(Output::Bytes),
    op("GET /v1/vms/{name}/console", Operator, VM, "Attach to the console").sends(Output::Upgrade),
    op("POST /v1/vms/{name}/console", Operator, VM, "Type on the console").takes(of::<String>).returns(ANY),
    op("GET /v1/vms/{name}/agent", Operator, VM, "Open a guest agent session").sends(Output::Upgrade),
    op("GET /v1/vms/{name}/ports/{port}", Operator, VM, "Connect to a guest port").sends(Output::Upgrade),
    op("GET /v1/vm-counts", Viewer, Anywhere, "Count VMs by phase").returns(of::<BTreeMap<String, u64>>),
    op("GET /v1/warmth", Viewer, Paged(Kind::Vm), "Show which nodes cache which VMs").lists::<VmWarmth>(),
    op("GET /v1/activity", Viewer, List(Kind::Vm), "Show the usage of running VMs").lists::<VmActivity>(),
    op("GET /v1/events", Viewer, Events, "List events").lists::<Event>(),
    op("POST /v1/plan", Viewer, Anywhere, "Rank the nodes for a new VM").takes(of::<VmDefinition>).returns(of::<Plan>),
    op("POST /v1/validate", Viewer, Anywhere, "Check VM definitions").takes(list::<VmDefinition>).returns(list::<Value>),
    op("POST /v1/dry-run", Viewer, Anywhere, "Check resources").takes(list::<Resource>).returns(list::<Value>),

    op("GET /v1/deployments", Viewer, List(Kind::Deployment), "List deployments").lists::<DeploymentStatus>(),
    op("PUT /v1/deployments", Operator, Anywhere, "Create or update a deployment").takes(of::<DeploymentSpec>).names(resource!(Deployment)),
    op("DELETE /v1/deployments/{name}", Operator, DEPLOYMENT, "Delete a deployment and its replicas"),
    op("POST /v1/deployments/{name}/restart", Operator, DEPLOYMENT, "Replace all replicas"),
    op("POST /v1/deployments/{name}/scale", Operator, DEPLOYMENT, "Set the number of replicas").takes(of::<u32>),
    op("POST /v1/deployments/{name}/rollback", Operator, DEPLOYMENT, "Return to the previous revision"),

    op("GET /v1/volumes", Viewer, Paged(Kind::Volume), "List volumes").lists::<VolumeStatus>(),
    op("POST|PUT /v1/volumes", Operator, Anywhere, "Create a volume; PUT also grows").takes(of::<VolumeSpec>).names(resource!(Volume)),
    op("PATCH /v1/volumes/{name}", Operator, VOLUME, "Attach, detach or grow a volume").takes(of::<VolumeUpdate>).names(attach),
    op("DELETE /v1/volumes/{name}", Operator, VOLUME, "Delete a volume"),
    op("GET /v1/volumes/{name}/snapshots", Viewer, VOLUME, "List a volume's snapshots").lists::<Snapshot>(),
    op("POST /v1/volumes/{name}/snapshots", Operator, VOLUME, "Create, delete or restore a snapshot").takes(of::<SnapshotAction>).returns(list::<Snapshot>),
    op("POST /v1/volumes/{name}/move", Operator, VOLUME, "Change the class or pool").takes(of::<Backing>),
    op("GET /v1/volumes/{name}/mirror", Viewer, VOLUME, "Show mirroring").returns(of::<MirrorStatus>),
    op("POST /v1/volumes/{name}/mirror", Admin, VOLUME, "Change mirroring").takes(of::<MirrorAction>).returns(of::<MirrorStatus>),
    op("GET /v1/buckets", Viewer, List(Kind::Bucket), "List buckets").lists::<BucketSpec>(),
    op("POST|PUT /v1/buckets", Operator, Anywhere, "Create a bucket; PUT also updates").takes(of::<BucketSpec>).names(resource!(Bucket)),
    op("DELETE /v1/buckets/{name}", Operator, Object(Kind::Bucket), "Delete a bucket"),
    op("GET /v1/storage", Viewer, Cluster, "Show Ceph's health").returns(of::<StorageStatus>),
    op("PUT /v1/storage", Admin, Cluster, "Connect Ceph").takes(of::<CephConnection>),
    op("GET /v1/pools", Viewer, Anywhere, "List pools").lists::<PoolSpec>(),
    op("PUT /v1/pools", Admin, Cluster, "Create or change a pool").takes(of::<PoolSpec>),
    op("POST /v1/pools/{name}/peer", Admin, Cluster, "Pair a pool with another site").takes(of::<Peering>).returns(of::<String>),

    op("GET /v1/images", Viewer, List(Kind::Image), "List images").lists::<Image>(),
    op("GET /v1/images/{image}", Viewer, Object(Kind::Image), "Show an image").returns(of::<Image>),
    op("DELETE /v1/images/{image}", Operator, Object(Kind::Image), "Delete an image").returns(of::<Image>).names(|_, name, _| Ok(own(Kind::Image, name))),
    op("GET /v1/images/{image}/{part}", Operator, Object(Kind::Image), "Download an image").sends(Output::Upgrade),
    // The handlers of uploads authorize and audit the name in the stream.
    op("GET /v1/image-import", Operator, Anywhere, "Upload an image").sends(Output::Upgrade).unaudited(),
    op("GET /v1/function-deploy", Operator, Anywhere, "Upload a function").sends(Output::Upgrade).unaudited(),
    op("POST /v1/nix-closures", Admin, Cluster, "Publish a Nix store path").takes(of::<String>),

    op("GET /v1/networks", Viewer, List(Kind::Network), "List networks").lists::<NetworkStatus>(),
    op("POST|PUT /v1/networks", Operator, Anywhere, "Create a network; PUT also updates").takes(of::<NetworkSpec>).names(resource!(Network)),
    op("DELETE /v1/networks/{name}", Operator, Object(Kind::Network), "Delete a network"),
    op("GET /v1/services", Viewer, List(Kind::Service), "List services").lists::<ServiceStatus>(),
    op("POST|PUT /v1/services", Operator, Anywhere, "Create a service; PUT also updates").takes(of::<ServiceSpec>).names(resource!(Service)),
    op("DELETE /v1/services/{name}", Operator, Object(Kind::Service), "Delete a service"),
    op("GET /v1/ingresses", Viewer, List(Kind::Ingress), "List ingresses").lists::<IngressSpec>(),
    op("POST|PUT /v1/ingresses", Operator, Anywhere, "Create an ingress; PUT also updates").takes(of::<IngressSpec>).names(resource!(Ingress)),
    op("DELETE /v1/ingresses/{name}", Operator, Object(Kind::Ingress), "Delete an ingress"),

    op("GET /v1/functions", Viewer, List(Kind::Function), "List functions").lists::<FunctionStatus>(),
    op("PUT /v1/functions", Operator, Anywhere, "Change scaling and triggers").takes(of::<FunctionSpec>).names(resource!(Function)),
    op("GET /v1/functions/{name}", Viewer, FUNCTION, "Show a function").returns(of::<FunctionStatus>),
    op("DELETE /v1/functions/{name}", Operator, FUNCTION, "Delete a function"),
    op("PUT /v1/functions/{name}/aliases/{alias}", Operator, FUNCTION, "Set an alias").takes(of::<BTreeMap<String, u32>>),
    op("POST /v1/functions/{name}/rollback", Operator, FUNCTION, "Return to the previous version"),
    op("POST /v1/functions/{name}/logs", Viewer, FUNCTION, "Read logs after a cursor per node").takes(of::<BTreeMap<String, u64>>).returns(list::<LogRecord>),
    op("POST /2015-03-31/functions/{name}/invocations", Operator, FUNCTION, "Invoke a function").takes(ANY).sends(Output::Bytes).unaudited(),
    op("GET /v1/secrets", Viewer, List(Kind::Secret), "List the names of secrets").lists::<Value>(),
    op("PUT /v1/secrets/{name}", Operator, Anywhere, "Set a secret").takes(of::<String>).names(|_, name, _| Ok(own(Kind::Secret, name))),
    op("DELETE /v1/secrets/{name}", Operator, Object(Kind::Secret), "Delete a secret"),

    op("GET /v1/nodes", Viewer, Anywhere, "List nodes").lists::<NodeStatus>(),
    op("GET /v1/nodes/{name}/vms", Viewer, List(Kind::Vm), "List a node's VMs").lists::<VmDocument>(),
    op("POST /v1/nodes/{name}/drain", Admin, Cluster, "Start or end a drain").takes(of::<Drain>),
    op("DELETE /v1/nodes/{name}", Admin, Cluster, "Remove a node").returns(ANY),
    op("POST /v1/leave", Admin, Cluster, "Remove this node").returns(ANY),
    op("POST /v1/invitations", Admin, Cluster, "Invite a node").takes(of::<Invite>).returns(of::<Invitation>),
    op("POST /v1/rotate-ca", Admin, Cluster, "Replace the cluster's CA"),
    op("POST /v1/restore", Admin, Cluster, "Restore the state from the store").takes(of::<RestoreCluster>).returns(of::<ClusterRestored>),
    op("GET /v1/settings", Viewer, Anywhere, "Show the cluster's settings").returns(of::<ClusterSettings>),
    op("PUT /v1/settings", Admin, Cluster, "Replace the cluster's settings").takes(of::<ClusterSettings>),
    op("GET /v1/last-known", Viewer, Diagnostics, "Read this node's last known state").returns(of::<LastKnown>),
    op("GET /v1/doctor", Viewer, Diagnostics, "Check the cluster and its nodes").lists::<Diagnosis>(),
    op("GET /metrics", Viewer, Diagnostics, "Get OpenMetrics text").sends(Output::Bytes),

    op("GET /v1/whoami", Viewer, Anywhere, "Show the caller").returns(of::<Token>),
    op("GET /v1/tokens", Admin, Cluster, "List tokens").lists::<Token>(),
    op("POST /v1/tokens", Admin, Cluster, "Create a token and return its secret").takes(of::<Token>).returns(of::<String>),
    op("DELETE /v1/tokens/{name}", Admin, Cluster, "Revoke a token"),
    op("GET /v1/namespaces", Viewer, Anywhere, "List namespaces").lists::<NamespaceStatus>(),
    op("POST|PUT /v1/namespaces", Admin, Cluster, "Create a namespace; PUT also updates").takes(of::<NamespaceSpec>),
    op("DELETE /v1/namespaces/{name}", Admin, Cluster, "Delete an empty namespace"),
    op("GET /v1/audit", Admin, Cluster, "Read the audit log, newest first").lists::<AuditRecord>(),

    op("GET /v1/gitops", Viewer, Cluster, "List GitOps sources").lists::<GitStatus>(),
    op("PUT /v1/gitops", Admin, Cluster, "Follow a git branch").takes(of::<GitSource>),
    op("POST /v1/gitops/{name}/sync", Operator, Cluster, "Apply the branch now"),
    op("DELETE /v1/gitops/{name}", Admin, Cluster, "Stop following a branch"),
    op("GET /v1/backups", Viewer, Cluster, "List backup policies").lists::<PolicyStatus>(),
    op("PUT /v1/backups", Admin, Cluster, "Set a backup policy").takes(of::<BackupPolicy>),
    op("POST /v1/backups/{name}/run", Admin, Cluster, "Run a backup now"),
    op("DELETE /v1/backups/{name}", Admin, Cluster, "Delete a backup policy"),
    // Their handlers check the namespace of the recovery point.
    op("GET /v1/recovery-points", Viewer, Anywhere, "List the trash, backups and salvage").lists::<RecoveryPoint>(),
    op("POST /v1/recovery-points/{id}/restore", Operator, Anywhere, "Restore a VM or volume").takes(of::<RestorePoint>).returns(of::<PointRestored>),
    op("DELETE /v1/recovery-points/{id}", Operator, Anywhere, "Purge an item of the trash, or dismiss salvage"),
];

fn own(kind: Kind, name: Option<&Name>) -> Footprint {
    name.map(|it| Footprint::defining(kind, it))
        .unwrap_or_default()
}

fn restart(state: &State, _: Option<&Name>, body: &[u8]) -> serde_json::Result<Footprint> {
    Ok(from_slice::<Restart>(body)?
        .next
        .map(|it| Footprint::of(state, &Resource::Vm(it)))
        .unwrap_or_default())
}

fn attach(_: &State, name: Option<&Name>, body: &[u8]) -> serde_json::Result<Footprint> {
    Ok(Footprint {
        uses: Vec::from_iter(
            from_slice::<VolumeUpdate>(body)?
                .attach_to
                .map(|it| (Kind::Vm, it)),
        ),
        ..own(Kind::Volume, name)
    })
}

/// The source is the subject, so the fork lands in its namespace.
fn fork(state: &State, name: Option<&Name>, body: &[u8]) -> serde_json::Result<Footprint> {
    let (request, mut footprint) = (from_slice::<Fork>(body)?, own(Kind::Vm, name));
    if request
        .request_id
        .as_ref()
        .is_some_and(|it| it.len() > super::gateway::REQUEST_ID_BYTES_MAX)
    {
        return Err(serde::de::Error::custom(
            "`request_id` has at most 256 bytes",
        ));
    }
    let fork = name.and_then(|it| state.vms.get(it)?.spec.fork(&request.name, None).ok());
    footprint.defines.extend(
        fork.into_iter()
            .flat_map(|it| it.disks)
            .map(|it| (Kind::Volume, it.name)),
    );
    footprint.defines.push((Kind::Vm, request.name));
    Ok(footprint)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    #[test]
    fn the_catalog_has_exactly_the_routes_of_the_routers() {
        let routers = [
            include_str!("http.rs"),
            include_str!("ceph.rs"),
            include_str!("functions.rs"),
            include_str!("images.rs"),
            include_str!("lambda.rs"),
            include_str!("recovery.rs"),
            include_str!("resources.rs"),
            include_str!("team.rs"),
        ];
        let routes = routers
            .iter()
            .flat_map(|it| it.split(".route(").skip(1))
            .map(|it| it.split('"').nth(1).unwrap());
        assert_eq!(
            BTreeSet::from_iter(routes),
            super::OPERATIONS
                .iter()
                .map(|it| it.methods_and_path().1)
                .collect()
        );
    }
}

//! The kinds of resources. CONTRIBUTING.md shows how to add one.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::access::{NamespaceSpec, NamespaceStatus};
use crate::definition::VmDefinition;
use crate::deployment::{DeploymentSpec, DeploymentStatus};
use crate::failover::VmStatus;
use crate::function::{FunctionSpec, FunctionStatus, SecretValue};
use crate::model::Name;
use crate::network::{IngressSpec, NetworkSpec, NetworkStatus, ServiceSpec, ServiceStatus};
use crate::operations::{BackupPolicy, GitSource, GitStatus};
use crate::recovery::PolicyStatus;
use crate::resource::Format::{Commit, Count, Flag, Gib, Text, Time};
use crate::resource::{KindInfo, ResourceKind};
use crate::storage::{BucketSpec, VolumeSpec};
use crate::volume::VolumeDetails;

/// Calls a macro with the one list of kinds. The replicated state sorts by this order, so append new kinds.
#[macro_export]
macro_rules! with_kinds {
    ($callback:ident) => {
        $callback! {
            Network Service Ingress Volume Vm Function Secret Bucket Image Deployment Namespace Token Gitops Backup
        }
    };
}

macro_rules! define_kinds {
    ($($kind:ident)*) => {
        $(
            #[derive(Debug)]
            #[non_exhaustive]
            pub struct $kind;
        )*
        pub const ALL: &[KindInfo] = &[$($kind::INFO),*];
    };
}
with_kinds!(define_kinds);

/// A resource whose content is uploaded separately, or never returned.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Named {
    pub name: Name,
}

#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SecretSpec {
    pub name: Name,
    pub value: SecretValue,
}

impl From<Name> for Named {
    fn from(name: Name) -> Self {
        Self { name }
    }
}

impl ResourceKind for Network {
    type Spec = NetworkSpec;
    type Status = NetworkStatus;
    const INFO: KindInfo = KindInfo {
        stage: 3,
        ..KindInfo::new(
            "network",
            "networks",
            &[
                Text.column("NETWORK", "/name"),
                Text.column("SUBNET", "/subnet"),
                Text.column("MTU", "/mtu"),
                Flag.column("INTERNAL", "/internal"),
                Count.column("VMS", "/vms"),
            ],
        )
    };

    fn name(spec: &mut Self::Spec) -> &mut Name {
        &mut spec.name
    }
}

impl ResourceKind for Service {
    type Spec = ServiceSpec;
    type Status = ServiceStatus;
    const INFO: KindInfo = KindInfo {
        stage: 6,
        aliases: &["svc"],
        ..KindInfo::new(
            "service",
            "services",
            &[
                Text.column("SERVICE", "/name"),
                Text.column("SELECTOR", "/selector"),
                Text.column("PORT", "/port"),
                Text.column("LISTEN", "/listen"),
                Count.column("VMS", "/vms"),
                Count.column("READY", "/ready"),
            ],
        )
    };

    fn name(spec: &mut Self::Spec) -> &mut Name {
        &mut spec.name
    }
}

impl ResourceKind for Ingress {
    type Spec = IngressSpec;
    type Status = IngressSpec;
    const INFO: KindInfo = KindInfo {
        stage: 8,
        aliases: &["ing"],
        ..KindInfo::new(
            "ingress",
            "ingresses",
            &[
                Text.column("INGRESS", "/name"),
                Text.column("LISTEN", "/listen"),
                Flag.column("TLS", "/tls"),
                Text.column("HOST", "/host"),
                Text.column("PATH", "/path"),
                Text.column("SERVICE", "/service"),
                Text.column("FUNCTION", "/function"),
            ],
        )
    };

    fn name(spec: &mut Self::Spec) -> &mut Name {
        &mut spec.name
    }
}

impl ResourceKind for Volume {
    type Spec = VolumeSpec;
    type Status = VolumeDetails;
    const INFO: KindInfo = KindInfo {
        stage: 4,
        kept_fields: &["size_gb"],
        is_pruned: false,
        ..KindInfo::new(
            "volume",
            "volumes",
            &[
                Text.column("VOLUME", "/name"),
                Gib.column("SIZE", "/size_gb"),
                Text.column("VM", "/vm"),
                Flag.column("DELETED WITH VM", "/is_deleted_with_vm"),
                Text.column("CLASS", "/storage_class"),
                Text.column("POOL", "/ceph_pool"),
            ],
        )
    };

    fn name(spec: &mut Self::Spec) -> &mut Name {
        &mut spec.disk.name
    }
}

impl ResourceKind for Vm {
    type Spec = VmDefinition;
    type Status = VmStatus;
    const INFO: KindInfo = KindInfo {
        stage: 9,
        aliases: &["machines"],
        ..KindInfo::new(
            "vm",
            "vms",
            &[
                Text.column("VM", "/name"),
                Text.column("PHASE", "/phase"),
                Text.column("NODE", "/node"),
                Text.column("ADDRESS", "/address"),
                Text.column("REASON", "/why"),
            ],
        )
    };

    fn name(spec: &mut Self::Spec) -> &mut Name {
        &mut spec.spec.name
    }
}

impl ResourceKind for Function {
    type Spec = FunctionSpec;
    type Status = FunctionStatus;
    const INFO: KindInfo = KindInfo {
        stage: 7,
        aliases: &["fn"],
        kept_fields: &["min_instances", "max_instances"],
        ..KindInfo::new(
            "function",
            "functions",
            &[
                Text.column("FUNCTION", "/name"),
                Text.column("RUNTIME", "/spec/runtime"),
                Count.column("VERSIONS", "/versions"),
                Text.column("RUNNING", "/usage/running"),
            ],
        )
    };

    fn name(spec: &mut Self::Spec) -> &mut Name {
        &mut spec.name
    }
}

impl ResourceKind for Secret {
    type Spec = SecretSpec;
    type Status = Named;
    const INFO: KindInfo = KindInfo {
        stage: 1,
        is_declarable: false,
        is_pruned: false,
        ..KindInfo::new("secret", "secrets", &[Text.column("SECRET", "/name")])
    };

    fn name(spec: &mut Self::Spec) -> &mut Name {
        &mut spec.name
    }
}

impl ResourceKind for Bucket {
    type Spec = BucketSpec;
    type Status = BucketSpec;
    const INFO: KindInfo = KindInfo {
        stage: 5,
        is_pruned: false,
        ..KindInfo::new(
            "bucket",
            "buckets",
            &[
                Text.column("BUCKET", "/name"),
                Flag.column("VERSIONING", "/versioning"),
                Text.column("EXPIRE DAYS", "/expire_days"),
                Text.column("EXPIRE VERSIONS DAYS", "/expire_versions_days"),
            ],
        )
    };

    fn name(spec: &mut Self::Spec) -> &mut Name {
        &mut spec.name
    }
}

impl ResourceKind for Image {
    type Spec = Named;
    type Status = crate::image::Image;
    const INFO: KindInfo = KindInfo {
        stage: 2,
        is_pruned: false,
        ..KindInfo::new(
            "image",
            "images",
            &[
                Text.column("IMAGE", "/name"),
                Text.column("VERSION", "/version"),
                Flag.column("READY", "/is_ready"),
                Time.column("CREATED (UTC)", "/created_ms"),
            ],
        )
    };

    fn name(spec: &mut Self::Spec) -> &mut Name {
        &mut spec.name
    }
}

impl ResourceKind for Deployment {
    type Spec = DeploymentSpec;
    type Status = DeploymentStatus;
    const INFO: KindInfo = KindInfo {
        stage: 10,
        aliases: &["deploy"],
        kept_fields: &["replicas"],
        ..KindInfo::new(
            "deployment",
            "deployments",
            &[
                Text.column("DEPLOYMENT", "/name"),
                Text.column("REPLICAS", "/replicas"),
                Text.column("READY", "/ready"),
                Text.column("UPDATED", "/updated"),
                Text.column("REVISION", "/revision"),
                Text.column("ROLLOUT", "/rollout"),
                Text.column("WHY", "/why"),
            ],
        )
    };

    fn name(spec: &mut Self::Spec) -> &mut Name {
        &mut spec.name
    }
}

impl ResourceKind for Namespace {
    type Spec = NamespaceSpec;
    type Status = NamespaceStatus;
    const INFO: KindInfo = KindInfo {
        stage: 0,
        aliases: &["ns"],
        is_namespaced: false,
        is_declarable: false,
        is_pruned: false,
        ..KindInfo::new(
            "namespace",
            "namespaces",
            &[
                Text.column("NAMESPACE", "/name"),
                Text.column("USED", "/used"),
                Text.column("QUOTA", "/quota"),
            ],
        )
    };

    fn name(spec: &mut Self::Spec) -> &mut Name {
        &mut spec.name
    }
}

impl ResourceKind for Token {
    type Spec = crate::access::Token;
    type Status = crate::access::Token;
    const INFO: KindInfo = KindInfo {
        is_namespaced: false,
        is_declarable: false,
        is_pruned: false,
        ..KindInfo::new(
            "token",
            "tokens",
            &[
                Text.column("TOKEN", "/name"),
                Text.column("ROLE", "/role"),
                Text.column("NAMESPACE", "/namespace"),
                Time.column("EXPIRES (UTC)", "/expires_ms"),
            ],
        )
    };

    fn name(spec: &mut Self::Spec) -> &mut Name {
        &mut spec.name
    }
}

impl ResourceKind for Gitops {
    type Spec = GitSource;
    type Status = GitStatus;
    const INFO: KindInfo = KindInfo {
        may_be_global: true,
        is_declarable: false,
        is_pruned: false,
        ..KindInfo::new(
            "gitops",
            "gitops",
            &[
                Text.column("SOURCE", "/name"),
                Text.column("URL", "/source/url"),
                Commit.column("APPLIED", "/sync/revision"),
                Commit.column("HEAD", "/sync/head"),
                Count.column("DRIFT", "/sync/drift"),
                Flag.column("FAILED", "/sync/error"),
            ],
        )
    };

    fn name(spec: &mut Self::Spec) -> &mut Name {
        &mut spec.name
    }
}

impl ResourceKind for Backup {
    type Spec = BackupPolicy;
    type Status = PolicyStatus;
    const INFO: KindInfo = KindInfo {
        may_be_global: true,
        is_declarable: false,
        is_pruned: false,
        ..KindInfo::new(
            "backup",
            "backups",
            &[
                Text.column("BACKUP", "/name"),
                Text.column("SCHEDULE", "/policy/schedule"),
                Text.column("KEEP", "/policy/keep"),
                Text.column("COPY TO", "/policy/copy_to"),
                Time.column("LAST SUCCESS (UTC)", "/last_success_ms"),
                Text.column("ERROR", "/last/error"),
            ],
        )
    };

    fn name(spec: &mut Self::Spec) -> &mut Name {
        &mut spec.name
    }
}

//! The first schema that supports each command. An older node would misread it or fail to decode it, so a command
//! is proposed only once every node supports it. Pure.
//!
//! Every variant is named here, so a new one does not compile until it has a schema. A new VM setting is refused until
//! it has one.
#![deny(clippy::wildcard_enum_match_arm)]

use blixard_api::definition::VmSettings;
use blixard_api::model::{Labels, VmSpec, is_plain_label};

use crate::{
    ArchiveChange, AutomationChange, CephChange, CertificateChange, Change, CheckpointChange,
    Define, DeploymentChange, FailoverChange, Found, FunctionChange, GrantChange, GuestReport,
    HealthChange, ImageChange, KeyChange, LiveChange, Moving, NetworkChange, NodeChange,
    OperationChange, OwnerChange, RolloutStep, RouteChange, RunChange, SandboxChange,
    SnapshotChange, TenancyChange, UsageChange, VmChange, VolumeChange,
};

/// No cluster has this schema.
const UNSUPPORTED: u32 = u32::MAX;

impl Change {
    #[expect(
        clippy::too_many_lines,
        reason = "it lists every variant, so that a new one needs a decision"
    )]
    pub fn schema(&self) -> u32 {
        match self {
            Self::Node(change) => of_node(change),
            Self::Vm(change) => of_vm(change),
            Self::Image(change) => of_image(change),
            Self::Route(RouteChange::PutIngress(it)) if it.acme || it.redirect_https.is_some() => {
                12
            }
            Self::Certificate(
                CertificateChange::Order { .. }
                | CertificateChange::Challenge { .. }
                | CertificateChange::Issued { .. }
                | CertificateChange::Failed { .. },
            ) => 12,
            Self::Network(NetworkChange::Put { .. } | NetworkChange::Delete { .. })
            | Self::Route(
                RouteChange::PutService(_)
                | RouteChange::DeleteService(_)
                | RouteChange::PutIngress(_)
                | RouteChange::DeleteIngress(_),
            )
            | Self::Volume(
                VolumeChange::Lock { .. } | VolumeChange::Unlock { .. } | VolumeChange::Keep { .. },
            ) => 7,
            Self::Function(change) => of_function(change),
            Self::Grant(GrantChange::Advertise { host, .. }) if host.other_platform.is_some() => 8,
            Self::Grant(GrantChange::Advertise { .. } | GrantChange::Set { .. }) => 7,
            Self::TrustNixKey(_) => 8,
            Self::RevokeNixKeys { .. } => 13,
            Self::Ceph(change) => of_ceph(change),
            Self::Keys(change) => of_keys(change),
            Self::Tenancy(change) => of_tenancy(change),
            Self::Automation(change) => of_automation(change),
            Self::Deployment(change) => of_deployment(change),
            Self::Operation(OperationChange::Begin {
                kind: crate::OperationKind::Download { .. },
                ..
            }) => 13,
            Self::Health(HealthChange::Configure(it)) if it.scrub_s.is_some() => 13,
            Self::Operation(
                OperationChange::Begin { .. }
                | OperationChange::Finish { .. }
                | OperationChange::Abort { .. }
                | OperationChange::Forget { .. },
            ) => 12,
            Self::Health(HealthChange::RootFormat { .. })
            | Self::Sandbox(SandboxChange::PlaceSpare { .. }) => 12,
            Self::Rewind | Self::Rebuilt(_) | Self::NixPublished(_) => 10,
            Self::Health(HealthChange::Configure(it)) if it.vcpus_per_cpu > Some(100) => 12,
            Self::Health(HealthChange::Describe { abilities, .. })
                if !abilities.devices.is_empty() =>
            {
                12
            }
            Self::Health(HealthChange::Configure(it))
                if !it.team_subnets.is_empty()
                    || it.memory_overcommit_percent > 0
                    || it.vcpus_per_cpu.is_some() =>
            {
                11
            }
            Self::Health(
                HealthChange::Configure(_)
                | HealthChange::Describe { .. }
                | HealthChange::Report { .. }
                | HealthChange::Await { .. },
            ) => 10,
            Self::Failover(
                FailoverChange::Evacuate { .. }
                | FailoverChange::Request { .. }
                | FailoverChange::Begin { .. }
                | FailoverChange::Fenced { .. },
            ) => 10,
            Self::Checkpoint(
                CheckpointChange::Add { .. }
                | CheckpointChange::Remove { .. }
                | CheckpointChange::Fork { .. }
                | CheckpointChange::Restore { .. },
            ) => 11,
            Self::Live(LiveChange::Workload { .. } | LiveChange::Disks { .. }) => 11,
            Self::Live(
                LiveChange::Warmed { .. } | LiveChange::Rebooted { .. } | LiveChange::Busy { .. },
            )
            | Self::Usage(UsageChange::Creating { .. }) => 13,
            Self::Conditional { change, .. } => change.schema().max(13),
            Self::SnapshotTaken(_) => 11,
            Self::Deleting(..)
            | Self::Live(
                LiveChange::MountError { .. }
                | LiveChange::Grouping { .. }
                | LiveChange::RetryNodes { .. },
            )
            | Self::Snapshot(
                SnapshotChange::Add { .. }
                | SnapshotChange::Fork { .. }
                | SnapshotChange::Begin { .. }
                | SnapshotChange::Restore { .. },
            ) => 12,
            Self::Sandbox(
                SandboxChange::Create { .. }
                | SandboxChange::Timeout { .. }
                | SandboxChange::Retain { .. }
                | SandboxChange::Expire { .. }
                | SandboxChange::Seal { .. }
                | SandboxChange::Tag { .. },
            ) => 11,
            Self::Archive(change) => of_archive(change),
            Self::Owner(
                OwnerChange::Take { .. }
                | OwnerChange::Release { .. }
                | OwnerChange::Approve { .. },
            ) => 11,
            Self::Usage(
                UsageChange::Reserve(_) | UsageChange::Image { .. } | UsageChange::Snapshots { .. },
            ) => 11,
        }
    }
}

fn of_node(change: &NodeChange) -> u32 {
    match change {
        NodeChange::Invite { .. }
        | NodeChange::Admit { .. }
        | NodeChange::Leave { .. }
        | NodeChange::Drain { .. }
        | NodeChange::Hear { .. } => 1,
        NodeChange::Join { labels, .. } => of_labels(labels),
        NodeChange::Maintain { .. } => 6,
        NodeChange::Advertise { .. } => 8,
    }
}

fn of_vm(change: &VmChange) -> u32 {
    match change {
        VmChange::Want { at_once: false, .. }
        | VmChange::Rest { .. }
        | VmChange::Place { .. }
        | VmChange::Wake { .. }
        | VmChange::Keep { .. }
        | VmChange::Recall { .. }
        | VmChange::Migrate { .. }
        | VmChange::Moving {
            step: Moving::Ready | Moving::HandOver | Moving::Arrived { .. } | Moving::Failed { .. },
            ..
        }
        | VmChange::Evict { .. }
        | VmChange::Report {
            found:
                Found::Running
                | Found::Stopping
                | Found::Failed { .. }
                | Found::Unfit { .. }
                | Found::Died
                | Found::PoweredOff
                | Found::Stopped
                | Found::Asleep
                | Found::Suspended
                | Found::Gone,
            ..
        } => 1,
        VmChange::Create { spec } | VmChange::Change { spec } => of_spec(spec),
        VmChange::Restart { next, .. } => next.as_deref().map_or(1, of_spec).max(2),
        VmChange::Want { at_once: true, .. } | VmChange::Note { .. } => 2,
        VmChange::ClaimDisk { .. }
        | VmChange::CreateFork { .. }
        | VmChange::DeleteKeepingDisks { .. }
        | VmChange::Warn { .. } => 6,
        VmChange::Define {
            vm,
            how: Define::Create | Define::Fork | Define::Change | Define::Restart { .. },
        }
        | VmChange::ForkMemory { vm, .. } => of_settings(&vm.settings),
        VmChange::Guest { report, .. } => of_guest(report),
    }
}

fn of_labels(labels: &Labels) -> u32 {
    match labels.iter().all(|(key, value)| is_plain_label(key, value)) {
        true => 1,
        false => 6,
    }
}

fn of_spec(spec: &VmSpec) -> u32 {
    let labels = [
        &spec.labels,
        &spec.place.on,
        &spec.place.near,
        &spec.place.apart,
    ];
    let has_image = spec.disks.iter().any(|disk| disk.image().is_some());
    let schema = match (has_image, spec.stop_wait_s) {
        (true, _) => 6,
        (false, Some(_)) => 2,
        (false, None) => 1,
    };
    labels.into_iter().map(of_labels).fold(schema, u32::max)
}

/// `VmSettings` is `#[non_exhaustive]`, so this goes by the JSON keys. Settings at their default have none.
fn of_settings(settings: &VmSettings) -> u32 {
    let shares_volume = settings.shares.iter().any(|share| share.volume().is_some());
    let json = serde_json::json!(settings);
    let keys = json.as_object().expect("settings are an object").keys();
    keys.map(|key| match key.as_str() {
        "network" | "bandwidth_mbit" | "hostname" | "ssh_keys" | "user_data" | "command"
        | "env" | "health" | "firmware" | "machine_type" | "cpu_model" => 7,
        "shares" if shares_volume => 9,
        "hypervisor" | "architecture" | "runner" | "shares" => 8,
        "storage_class" | "secrets" => 9,
        "failover" => 10,
        "args" | "user" | "restart" | "mounts" | "udp_ports" | "egress" => 11,
        "devices" | "storage_pool" | "secret_files" | "listen_on" | "autoscale" => 12,
        "cache_whole" | "flake_notes" => 13,
        _ => UNSUPPORTED,
    })
    .fold(7, u32::max)
}

fn of_image(change: &ImageChange) -> u32 {
    match change {
        ImageChange::Add(image) if image.firmware.is_some() || image.origin.is_some() => 7,
        ImageChange::Add(_)
        | ImageChange::Ready { .. }
        | ImageChange::Retire { .. }
        | ImageChange::Remove { .. } => 6,
    }
}

fn of_guest(report: &GuestReport) -> u32 {
    match report {
        GuestReport::Booting(_)
        | GuestReport::IdentitySet
        | GuestReport::Ready
        | GuestReport::Unhealthy { .. } => 7,
        GuestReport::Migrated { .. } => 9,
    }
}

fn of_function(change: &FunctionChange) -> u32 {
    match change {
        FunctionChange::Publish { spec, .. } | FunctionChange::Configure(spec)
            if spec.lambda_name.is_some()
                || spec.runtime_name.is_some()
                || spec.network.is_some()
                || spec.snapshot.is_some()
                || spec.http_token.is_some()
                || spec.egress.is_some() =>
        {
            11
        }
        FunctionChange::Begin { .. }
        | FunctionChange::Abort { .. }
        | FunctionChange::Publish { .. }
        | FunctionChange::Configure(_)
        | FunctionChange::Alias { .. }
        | FunctionChange::Rollback { .. }
        | FunctionChange::Delete { .. }
        | FunctionChange::Purged { .. }
        | FunctionChange::Tick { .. }
        | FunctionChange::ClaimTick { .. }
        | FunctionChange::FinishTick { .. }
        | FunctionChange::Secret { .. } => 7,
    }
}

fn of_ceph(change: &CephChange) -> u32 {
    match change {
        CephChange::Assign { backing, .. } if backing.is_durable() => 12,
        CephChange::Connect(_)
        | CephChange::PutPool(_)
        | CephChange::PutBucket { .. }
        | CephChange::DeleteBucket(_)
        | CephChange::Assign { .. }
        | CephChange::Clients { .. } => 9,
    }
}

fn of_keys(change: &KeyChange) -> u32 {
    match change {
        KeyChange::Enroll { .. }
        | KeyChange::Share { .. }
        | KeyChange::RequestRotation
        | KeyChange::Acknowledge { .. }
        | KeyChange::Seal { .. } => 9,
    }
}

fn of_tenancy(change: &TenancyChange) -> u32 {
    match change {
        TenancyChange::CreateToken { .. }
        | TenancyChange::RevokeToken(_)
        | TenancyChange::PutNamespace(_)
        | TenancyChange::DeleteNamespace(_)
        | TenancyChange::Claim { .. }
        | TenancyChange::Audit(_) => 9,
    }
}

fn of_automation(change: &AutomationChange) -> u32 {
    match change {
        AutomationChange::PutGit(_)
        | AutomationChange::GitSynced(..)
        | AutomationChange::PutBackup(_)
        | AutomationChange::BackupRan(..)
        | AutomationChange::Trigger(..)
        | AutomationChange::Delete(..)
        | AutomationChange::Identify(_)
        | AutomationChange::Place { .. }
        | AutomationChange::Fence => 9,
        AutomationChange::Restore(backup) => backup.schema.max(9),
    }
}

fn of_deployment(change: &DeploymentChange) -> u32 {
    match change {
        DeploymentChange::Put(spec) => of_settings(&spec.template.settings).max(9),
        DeploymentChange::Restart(_)
        | DeploymentChange::Rollback(_)
        | DeploymentChange::Scale(..)
        | DeploymentChange::Delete { .. }
        | DeploymentChange::Step(
            _,
            RolloutStep::Add(_)
            | RolloutStep::Retire(_)
            | RolloutStep::Remove(_)
            | RolloutStep::Complete
            | RolloutStep::RollBack(_)
            | RolloutStep::Forget,
        ) => 9,
    }
}

fn of_archive(change: &ArchiveChange) -> u32 {
    match change {
        ArchiveChange::PurgeVm(_)
        | ArchiveChange::RetireVm { .. }
        | ArchiveChange::RetireVolume { .. }
        | ArchiveChange::RetireMemory { .. }
        | ArchiveChange::Renumber { .. }
        | ArchiveChange::Age { .. }
        | ArchiveChange::Expire { .. }
        | ArchiveChange::Claim(_)
        | ArchiveChange::Purged { .. }
        | ArchiveChange::Restore { .. }
        | ArchiveChange::LockVm { .. }
        | ArchiveChange::BackedUp { .. }
        | ArchiveChange::ForgetBackup { .. }
        | ArchiveChange::RunEnded { .. }
        | ArchiveChange::Salvaged { .. }
        | ArchiveChange::SalvageDropped(_) => 10,
        ArchiveChange::Run(RunChange::Begin { .. } | RunChange::Finish { .. })
        | ArchiveChange::KeepDeleted { .. } => 13,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_vm_setting_needs_the_schema_that_introduced_it() {
        let share = |source| json!([{"source": source, "target": "/b"}]);
        let settings = [
            ("network", json!("app"), 7),
            ("bandwidth_mbit", json!(1), 7),
            ("hostname", json!("a"), 7),
            ("ssh_keys", json!(["a"]), 7),
            ("user_data", json!("a"), 7),
            ("command", json!(["a"]), 7),
            ("env", json!({"A": "a"}), 7),
            ("health", json!({"port": 80}), 7),
            ("firmware", json!("uefi"), 7),
            ("machine_type", json!("a"), 7),
            ("cpu_model", json!("a"), 7),
            ("hypervisor", json!("alioth"), 8),
            ("architecture", json!("x86_64"), 8),
            ("runner", json!("a"), 8),
            ("shares", share("/a"), 8),
            ("shares", share("volume:a"), 9),
            ("storage_class", json!("replicated"), 9),
            ("secrets", json!({"A": "a"}), 9),
            ("failover", json!("manual"), 10),
            ("args", json!(["a"]), 11),
            ("user", json!("a"), 11),
            ("restart", json!("never"), 11),
            ("mounts", json!({"/a": "a"}), 11),
            ("egress", json!({"deny": ["all"]}), 11),
            ("devices", json!({"gpu": 1}), 12),
            ("secret_files", json!({"a": "a"}), 12),
            ("listen_on", json!({"80": "127.0.0.1"}), 12),
            ("autoscale", json!({"max": 2, "requests": 1}), 12),
            ("storage_pool", json!("store"), 12),
            ("cache_whole", json!(true), 13),
            ("flake_notes", json!(["a"]), 13),
            ("udp_ports", json!([{"listen": 1, "to": 1}]), 11),
        ];
        for (key, value, schema) in &settings {
            let one = serde_json::from_value(json!({*key: value})).expect(key);
            assert_eq!(of_settings(&one), *schema, "{key}");
        }
        let declared = json!(<VmSettings as utoipa::PartialSchema>::schema());
        for key in declared["properties"].as_object().unwrap().keys() {
            assert!(
                settings.iter().any(|it| it.0 == key),
                "`{key}` has no schema"
            );
        }
    }
}

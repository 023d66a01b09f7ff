//! Pools, and the health of the cluster.

use std::io;

use blixard_api::model::Name;
use blixard_api::storage::{PoolSpec, PoolUsage, StorageStatus};
use serde_json::Value;

use super::{Ceph, items, text};

pub const JOURNAL_POOL: &str = "blixard-journal";
pub const DEFAULT_POOL: &str = "blixard-rbd";
pub(crate) const JOURNAL_USER: &str = "blixard.journal";
/// The autoscaler adds placement groups as a pool grows.
const PLACEMENT_GROUPS: &str = "--pg_num 8 --pg_num_min 8 --autoscale_mode on";

impl Ceph {
    pub async fn fsid(&self) -> io::Result<String> {
        Ok(self.run("ceph fsid").await?.trim().to_owned())
    }

    pub async fn journal_key(&self) -> io::Result<String> {
        self.scoped_key(
            JOURNAL_USER,
            &[
                "mon",
                "allow r",
                "osd",
                &format!("allow rw pool={JOURNAL_POOL}"),
            ],
        )
        .await
    }

    /// Creates the pool, or changes the settings that `spec` has. RBD keeps its metadata in a replicated pool, so an
    /// erasure-coded pool is a pair.
    pub async fn put_pool(&self, spec: &PoolSpec) -> io::Result<()> {
        let name = &spec.name;
        let (domain, class) = (
            spec.failure_domain.as_ref().map_or("host", Name::as_str),
            spec.device_class.as_ref().map_or("", Name::as_str),
        );
        let mut lines = vec![format!("ceph osd pool create {name} {PLACEMENT_GROUPS}")];
        if spec.failure_domain.is_some() || spec.device_class.is_some() {
            let rule = format!("blixard.{domain}.{class}");
            lines.insert(
                0,
                format!("ceph osd crush rule create-replicated {rule} default {domain} {class}"),
            );
            lines.push(format!("ceph osd pool set {name} crush_rule {rule}"));
        }
        lines.extend(
            spec.replicas
                .map(|it| format!("ceph osd pool set {name} size {it}")),
        );
        if let Some(erasure) = spec.erasure {
            let (data, k, m) = (data_pool(name), erasure.data_chunks, erasure.coding_chunks);
            // Ceph's default `min_size`. With fewer chunks, all I/O blocks.
            self.require_domains(domain, usize::from(k) + usize::from(m > 1))
                .await?;
            lines.extend([
                format!("ceph osd erasure-code-profile set {data} k={k} m={m} crush-failure-domain={domain} crush-device-class={class}"),
                format!("ceph osd pool create {data} --pool_type erasure --erasure_code_profile {data} {PLACEMENT_GROUPS}"),
                format!("ceph osd pool set {data} allow_ec_overwrites true"),
                format!("ceph osd pool application enable {data} rbd"),
            ]);
        }
        match name.as_str() {
            JOURNAL_POOL => lines.push(format!("ceph osd pool application enable {name} glidefs")),
            _ => lines.extend([
                format!("rbd pool init {name}"),
                "ceph balancer on".to_owned(),
            ]),
        }
        lines.extend(spec.erasure.map(|_| {
            format!(
                "rbd config pool set {name} rbd_default_data_pool {}",
                data_pool(name)
            )
        }));
        for line in lines {
            self.run(&line).await?;
        }
        Ok(())
    }

    async fn require_domains(&self, domain: &str, needed: usize) -> io::Result<()> {
        let tree = self.json("ceph osd tree").await?;
        let found = items(&tree["nodes"])
            .iter()
            .filter(|it| it["type"] == domain)
            .count();
        if found >= needed {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "this erasure code needs at least {needed} failure domains of type {domain}, but Ceph has {found}; use fewer chunks or another --failure-domain"
        )))
    }

    pub async fn status(&self) -> io::Result<StorageStatus> {
        let (status, usage) = tokio::try_join!(self.json("ceph status"), self.json("ceph df"))?;
        // Ceph omits counters that are zero.
        let number = |value: &Value| value.as_u64().unwrap_or(0);
        let (groups, checks) = (&status["pgmap"], status["health"]["checks"].as_object());
        let pool = |it: &Value| PoolUsage {
            name: text(&it["name"]).to_owned(),
            stored_bytes: number(&it["stats"]["stored"]),
            available_bytes: number(&it["stats"]["max_avail"]),
        };
        Ok(StorageStatus {
            health: text(&status["health"]["status"]).to_owned(),
            problems: checks
                .into_iter()
                .flatten()
                .map(|(_, it)| text(&it["summary"]["message"]).to_owned())
                .collect(),
            osds: number(&status["osdmap"]["num_osds"]),
            osds_up: number(&status["osdmap"]["num_up_osds"]),
            total_bytes: number(&groups["bytes_total"]),
            used_bytes: number(&groups["bytes_used"]),
            degraded_objects: number(&groups["degraded_objects"]),
            misplaced_objects: number(&groups["misplaced_objects"]),
            recovering_bytes_per_s: number(&groups["recovering_bytes_per_sec"]),
            pools: items(&usage["pools"]).iter().map(pool).collect(),
        })
    }
}

fn data_pool(pool: &Name) -> String {
    format!("{pool}.data")
}

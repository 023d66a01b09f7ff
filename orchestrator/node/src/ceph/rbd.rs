//! RBD images, their keys, and the fencing of their clients.

use std::collections::BTreeSet;
use std::{fmt, io};

use blixard_api::model::Name;
use serde_json::{Value, json};

use super::{ABSENT, COMMAND_WAIT_MAX, COPY_WAIT_MAX, Ceph, bytes_of, items, text};
use orchestrator_runtime::program::tolerate;

/// A client that stays frozen for longer than this could write again.
const BLOCKLIST_S: u32 = 365 * 24 * 60 * 60;
const ANCESTORS_MAX: usize = 16;

#[derive(Debug, Clone)]
pub struct Image {
    pub pool: Name,
    pub name: Name,
}

impl fmt::Display for Image {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.pool, self.name)
    }
}

impl Image {
    fn user(&self) -> String {
        format!("blixard.rbd.{}.{}", self.pool, self.name)
    }
}

impl Ceph {
    pub(crate) async fn create_image(&self, image: &Image, size_gb: f64) -> io::Result<()> {
        self.run(&format!("rbd create {image} --size {}B", bytes_of(size_gb)))
            .await
            .map(drop)
    }

    /// Ceph keeps a deleted snapshot for as long as a clone needs it.
    pub(crate) async fn clone_image(
        &self,
        source: &Image,
        snapshot: Option<&str>,
        target: &Image,
    ) -> io::Result<()> {
        let temporary = format!("clone-{}", orchestrator_runtime::clock::now_ms());
        if snapshot.is_none() {
            self.image_snapshot("create", source, &temporary).await?;
        }
        let cloned = self
            .run(&format!(
                "rbd clone --rbd-default-clone-format 2 {source}@{} {target}",
                snapshot.unwrap_or(&temporary)
            ))
            .await;
        if snapshot.is_none() {
            self.image_snapshot("rm", source, &temporary).await?;
        }
        cloned.map(drop)
    }

    /// Includes the snapshots.
    pub(crate) async fn copy_image(&self, source: &Image, target: &Image) -> io::Result<()> {
        self.run_with(
            &format!("rbd deep cp --no-progress --flatten {source} {target}"),
            &[],
            COPY_WAIT_MAX,
        )
        .await
        .map(drop)
    }

    pub(crate) async fn delete_image(&self, image: &Image) -> io::Result<()> {
        let id = async || {
            Ok::<_, io::Error>(
                tolerate(&[ABSENT], self.json(&format!("rbd info {image}")).await)?
                    .map(|it| text(&it["id"]).to_owned()),
            )
        };
        let run = async |command: String| {
            tolerate(&[ABSENT], self.run_with(&command, &[], COPY_WAIT_MAX).await)
        };
        // A purge can outlast this node's lock, and another node may then create a new image of this name.
        if let Some(ours) = id().await? {
            run(format!(
                "rbd snap purge --no-progress --pool {} --image-id {ours}",
                image.pool
            ))
            .await?;
            if id().await?.is_some_and(|it| it != ours) {
                return Err(io::Error::other(
                    "the image was replaced during its deletion",
                ));
            }
        }
        run(format!(
            "rbd rm --rbd-move-parent-to-trash-on-remove=true --no-progress {image}"
        ))
        .await?;
        self.remove_user(&image.user()).await
    }

    /// `verb` is `create`, `rm` or `rollback`.
    pub(crate) async fn image_snapshot(
        &self,
        verb: &str,
        image: &Image,
        name: &str,
    ) -> io::Result<()> {
        let wait_max = if verb == "rollback" {
            COPY_WAIT_MAX
        } else {
            COMMAND_WAIT_MAX
        };
        self.run_with(
            &format!("rbd snap {verb} --no-progress"),
            &[&format!("{image}@{name}")],
            wait_max,
        )
        .await
        .map(drop)
    }

    /// QEMU's options for the image, with a key that can write only this image and read only its ancestors.
    pub(crate) async fn blockdev(&self, image: &Image) -> io::Result<Value> {
        let (mut info, mut pool, mut access) = (
            self.json(&format!("rbd info {image}")).await?,
            image.pool.to_string(),
            "rwx",
        );
        if info["mirroring"]["primary"] == false {
            return Err(io::Error::other(format!(
                "it is the secondary copy of a mirror; run `blixard volume mirror promote {}`",
                image.name
            )));
        }
        let mut grants = vec![format!(
            "allow rx pool={pool} object_prefix rbd_id.{}",
            image.name
        )];
        for _ in 0..=ANCESTORS_MAX {
            grants.extend(
                ["info", "directory", "trash", "mirroring"]
                    .map(|it| format!("allow rx pool={pool} object_prefix rbd_{it}")),
            );
            // The client that holds the lock also creates the scheduled mirror snapshots.
            grants.extend(["header", "object_map", "mirror_snapshot"].map(|it| {
                format!(
                    "allow {access} pool={pool} object_prefix rbd_{it}.{}",
                    text(&info["id"])
                )
            }));
            grants.push(format!(
                "allow {access} pool={} object_prefix {}.",
                info["data_pool"].as_str().unwrap_or(&pool),
                text(&info["block_name_prefix"])
            ));
            let Some(parent) = info.get("parent") else {
                let key = self
                    .scoped_key(
                        &image.user(),
                        &["mon", "profile rbd", "osd", &grants.join(", ")],
                    )
                    .await?;
                let conf = self.write_conf(&image.user(), &key, "")?;
                return Ok(
                    json!({"driver": "rbd", "pool": image.pool, "image": image.name, "conf": conf, "user": image.user(), "cache": {"direct": true}, "discard": "unmap"}),
                );
            };
            (pool, access) = (text(&parent["pool"]).to_owned(), "rx");
            info = self
                .json(&format!(
                    "rbd info --pool {pool} --image-id {}",
                    text(&parent["id"])
                ))
                .await?;
        }
        Err(io::Error::other(format!(
            "it is more than {ANCESTORS_MAX} clones deep; run `rbd flatten {image}`"
        )))
    }

    /// The addresses that hold the image's lock or watch it. rbd-mirror watches the pool's mirroring object too, and is left out.
    pub(crate) async fn clients(&self, image: &Image) -> io::Result<BTreeSet<String>> {
        let Some(status) = tolerate(&[ABSENT], self.json(&format!("rbd status {image}")).await)?
        else {
            return Ok(BTreeSet::new());
        };
        let locks = self.json(&format!("rbd lock ls {image}")).await?;
        let mut clients: BTreeSet<String> = items(&status["watchers"])
            .iter()
            .chain(items(&locks))
            .map(|it| text(&it["address"]).to_owned())
            .collect();
        if !clients.is_empty() {
            let mirrors = tolerate(
                &[1, ABSENT],
                self.run(&format!(
                    "rados --pool {} listwatchers rbd_mirroring",
                    image.pool
                ))
                .await,
            )?
            .unwrap_or_default();
            clients.retain(|it| !mirrors.contains(&format!("{it} ")));
        }
        Ok(clients)
    }

    /// Blocklists first: breaking a lock would add an entry that lasts only an hour and cannot be extended.
    pub(crate) async fn evict(&self, image: &Image, clients: &BTreeSet<String>) -> io::Result<()> {
        for address in clients {
            self.run(&format!("ceph osd blocklist add {address} {BLOCKLIST_S}"))
                .await?;
        }
        let locks = tolerate(&[ABSENT], self.json(&format!("rbd lock ls {image}")).await)?
            .unwrap_or_default();
        for lock in items(&locks) {
            if clients.contains(text(&lock["address"])) {
                tolerate(
                    &[ABSENT],
                    self.run_with(
                        &format!("rbd lock rm {image} --"),
                        &[text(&lock["id"]), text(&lock["locker"])],
                        COMMAND_WAIT_MAX,
                    )
                    .await,
                )?;
            }
        }
        Ok(())
    }
}

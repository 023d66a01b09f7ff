//! Snapshot-based mirroring of RBD images to another Ceph cluster.

use std::io;

use blixard_api::model::Name;
use blixard_api::storage::{MirrorAction, MirrorStatus, Peering};
use serde_json::Value;

use super::{COMMAND_WAIT_MAX, Ceph, Image, text};
use orchestrator_runtime::program;

impl Ceph {
    /// Returns this site's token, or nothing after importing the other site's.
    pub async fn peer(&self, pool: &Name, Peering { site, token }: &Peering) -> io::Result<String> {
        self.run(&format!("rbd mirror pool enable {pool} image"))
            .await?;
        let Some(token) = token else {
            return self
                .run(&format!(
                    "rbd mirror pool peer bootstrap create --site-name {site} {pool}"
                ))
                .await;
        };
        let mut import = self.command(&format!(
            "rbd mirror pool peer bootstrap import --site-name {site} --direction rx-tx {pool} -"
        ));
        program::run(&mut import, token.0.trim(), COMMAND_WAIT_MAX).await
    }

    pub async fn mirror(&self, image: &Image, action: MirrorAction) -> io::Result<()> {
        let (command, interval) = match action {
            MirrorAction::Status => return Ok(()),
            MirrorAction::Enable { interval_minutes } => {
                let pool = &image.pool;
                if self.json(&format!("rbd mirror pool info {pool}")).await?["mode"] == "disabled" {
                    return Err(io::Error::other(format!(
                        "pool `{pool}` is not paired with another site; run `blixard storage pool peer {pool}` at both sites"
                    )));
                }
                (format!("enable {image} snapshot"), Some(interval_minutes))
            }
            MirrorAction::Promote {
                force,
                interval_minutes,
            } => (
                format!("promote {image} {}", if force { "--force" } else { "" }),
                Some(interval_minutes),
            ),
            MirrorAction::Disable => (format!("disable {image}"), None),
            MirrorAction::Demote => (format!("demote {image}"), None),
            MirrorAction::Resync => (format!("resync {image}"), None),
        };
        if interval.is_none() || !self.mirror_status(image).await?.is_primary {
            self.run(&format!("rbd mirror image {command}")).await?;
        }
        // The schedule is not mirrored, so each new primary needs one.
        if let Some(minutes) = interval {
            let target = format!("--pool {} --image {}", image.pool, image.name);
            self.run(&format!("rbd mirror snapshot schedule remove {target}"))
                .await
                .ok();
            self.run(&format!(
                "rbd mirror snapshot schedule add {target} {}m",
                minutes.max(1)
            ))
            .await?;
        }
        Ok(())
    }

    pub async fn mirror_status(&self, image: &Image) -> io::Result<MirrorStatus> {
        let Some(is_primary) =
            self.json(&format!("rbd info {image}")).await?["mirroring"]["primary"].as_bool()
        else {
            return Ok(MirrorStatus::default());
        };
        let status = self
            .json(&format!("rbd mirror image status {image}"))
            .await?;
        let secondary = if is_primary {
            &status["peer_sites"][0]
        } else {
            &status
        };
        let description = text(&secondary["description"]);
        let replay = description
            .find('{')
            .and_then(|at| serde_json::from_str::<Value>(&description[at..]).ok());
        let lag_s = replay
            .and_then(|it| it["local_snapshot_timestamp"].as_u64())
            .map(|it| (orchestrator_runtime::clock::now_ms() / 1000).saturating_sub(it));
        Ok(MirrorStatus {
            is_enabled: true,
            is_primary,
            state: secondary["state"].as_str().map(str::to_owned),
            lag_s,
        })
    }
}

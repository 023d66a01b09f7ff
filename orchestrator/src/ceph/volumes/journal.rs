//! The `replicated` class: gives the node's GlideFS its journal pool, and sets the durability of volumes.

use std::io;
use std::time::Duration;

use blixard_api::client::ClientError;
use blixard_api::model::Name;
use blixard_api::storage::Class;
use hyper::Method;
use serde_json::{Value, json};

use super::{Volumes, failed};
use crate::ceph::pools::{JOURNAL_POOL, JOURNAL_USER};
use crate::program::write_private;
use crate::storage::{DiskError, RELOAD};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const POLLS_MAX: u32 = 600;
const REQUESTS_WAIT_MAX: Duration = Duration::from_secs(30);

impl Volumes {
    /// Runs before any volume is opened, because GlideFS cannot reload during a migration. Only a `replicated` volume fails with it.
    pub(super) async fn configure_journal(&self, disk: &Name) -> Result<(), DiskError> {
        match Box::pin(self.write_journal_settings()).await {
            Err(error) if self.backing(disk).class == Class::Replicated => Err(failed(disk)(error)),
            _ => Ok(()),
        }
    }

    pub(crate) async fn write_journal_settings(&self) -> io::Result<()> {
        let Some(key) = self
            .cluster
            .known()
            .look(|state| Some(state.ceph.access.as_ref()?.journal_key.clone()))
        else {
            return Ok(());
        };
        let _permit = self.configuring.acquire().await;
        let key = self
            .cluster
            .unseal(&key.0)
            .await
            .map_err(io::Error::other)?;
        let conf = self.ceph().await?.write_conf(JOURNAL_USER, &key, "")?;
        // `loaded` is a copy of the settings that GlideFS last read.
        let (file, loaded) = (
            self.data.join("glidefs.toml"),
            conf.with_file_name("loaded"),
        );
        // An external server is configured by its operator.
        let Ok(text) = std::fs::read_to_string(&file) else {
            return Ok(());
        };
        if !text
            .parse::<toml::Table>()
            .map_err(io::Error::other)?
            .contains_key("ceph")
        {
            let conf = toml::Value::String(conf.display().to_string().replace('$', "$$"));
            write_private(&loaded, "")?;
            write_private(
                &file,
                &format!(
                    "{text}\n[ceph]\nconf = {conf}\nuser = \"{JOURNAL_USER}\"\npool = \"{JOURNAL_POOL}\"\n"
                ),
            )?;
        }
        let settings = std::fs::read_to_string(&conf)?;
        if !std::fs::read_to_string(&loaded).is_ok_and(|it| it == settings) {
            self.reload().await?;
            write_private(&loaded, &settings)?;
        }
        Ok(())
    }

    /// A live upgrade reads the configuration again and keeps the disks connected.
    async fn reload(&self) -> io::Result<()> {
        // Waiting for the lock also delays new requests, so a long drain is interrupted instead.
        let _exclusive = tokio::time::timeout(REQUESTS_WAIT_MAX, RELOAD.write()).await;
        let upgrade: Value = self
            .api
            .ask(Method::POST, "/api/upgrade", None)
            .await
            .map_err(|error| {
                io::Error::other(format!("cannot give GlideFS its Ceph settings: {error}"))
            })?;
        for _ in 0..POLLS_MAX {
            if self
                .api
                .ask::<Value>(Method::GET, "/healthz", None)
                .await
                .is_ok_and(|it| it["upgrades"] == upgrade["upgrades"])
            {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(io::Error::other(
            "GlideFS did not come back with its Ceph settings; see glidefs.log",
        ))
    }

    /// A volume for which no class was chosen keeps its durability.
    pub(super) async fn set_durability(&self, disk: &Name) -> Result<(), ClientError> {
        let Some(backing) = self
            .cluster
            .known()
            .look(|state| state.chosen_backing(disk))
        else {
            return Ok(());
        };
        let (path, wanted) = (
            format!("/api/exports/{}/durability", self.export(disk)),
            if backing.class == Class::Replicated {
                "ceph"
            } else {
                "local"
            },
        );
        if self.request::<Value>(Method::GET, &path, None).await?["durability"] != wanted {
            // A group has one durability.
            self.regroup(&self.export(disk), &[]).await?;
            self.request::<Value>(Method::PUT, &path, Some(&json!({ "durability": wanted })))
                .await?;
        }
        Ok(())
    }
}

//! The `replicated` and `durable` classes: gives the node's GlideFS its journal pool, and sets the durability of volumes.

use std::io;
use std::time::Duration;

use blixard_api::client::ClientError;
use blixard_api::model::Name;
use blixard_api::storage::Class;
use glidefs_client::server;
use glidefs_client::types::DurabilityLevel;

use super::{Volumes, failed};
use crate::ceph::pools::{JOURNAL_POOL, JOURNAL_USER};
use crate::storage::{DiskError, RELOAD, api, send};
use orchestrator_runtime::program::write_private;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const POLLS_MAX: u32 = 600;
/// The newest that a GlideFS without `PUT /api/formats` reads.
const ROOT_FORMAT_WITHOUT_ROUTE: u16 = 3;
const REQUESTS_WAIT_MAX: Duration = Duration::from_secs(30);

impl Volumes {
    /// Runs before any volume is opened, because GlideFS cannot reload during a migration. Only a `replicated` volume fails with it.
    pub(super) async fn configure_journal(&self, disk: &Name) -> Result<(), DiskError> {
        match self.write_journal_settings().await {
            Err(error) if self.backing(disk).needs_ceph() => Err(failed(disk)(error)),
            _ => Ok(()),
        }
    }

    pub async fn write_journal_settings(&self) -> io::Result<()> {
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
        let upgrade = send(&self.api, server::upgrade()).await.map_err(|error| {
            io::Error::other(format!("cannot give GlideFS its Ceph settings: {error}"))
        })?;
        for _ in 0..POLLS_MAX {
            if send(&self.api, server::health())
                .await
                .is_ok_and(|it| it.upgrades == upgrade.upgrades)
            {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(io::Error::other(
            "GlideFS did not come back with its Ceph settings; see glidefs.log",
        ))
    }

    /// Returns the newest root format that GlideFS reads.
    pub async fn allow_root_format(&self, format: u16) -> Result<u16, ClientError> {
        match send(&self.api, server::allow_formats(format)).await {
            Err(error) if error.is_absent() => Ok(ROOT_FORMAT_WITHOUT_ROUTE),
            answer => Ok(answer?.root),
        }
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
        let export = self.export(disk);
        let wanted = match backing.class {
            Class::Replicated if backing.is_durable() => DurabilityLevel::Store,
            Class::Replicated => DurabilityLevel::Ceph,
            _ => DurabilityLevel::Local,
        };
        if self.call(api(&export).durability()).await?.durability != wanted {
            // A group has one durability.
            self.regroup(&export, &[]).await.map_err(|it| it.error)?;
            self.call(api(&export).set_durability(wanted)).await?;
        }
        Ok(())
    }
}

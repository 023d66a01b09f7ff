//! Runs a step of a build with its `RUN --mount` options.

use blixard_api::sandbox::{Mount, MountKind};
use blixard_guest::protocol::Process;

use super::build::Builder;
use super::recipe::script;
use crate::{ApiError, Result};

/// A tmpfs, so that no snapshot of the disk has a secret.
const MEMORY: &str = "/run/blixard/mounts";

impl Builder<'_> {
    /// After a failure the mounts stay, and the VM takes no further snapshot.
    pub(super) async fn exec_with(&self, mut process: Process, mounts: &[Mount]) -> Result<()> {
        let (mut mounted, mut mounts) = (Vec::new(), Vec::from_iter(mounts));
        // A parent's mount would hide those below it.
        mounts.sort_by_key(|it| &it.target);
        for (number, mount) in mounts.into_iter().enumerate() {
            let number = number.to_string();
            let source = match mount.kind {
                MountKind::Bind => mount.bind_source(),
                MountKind::Cache => format!(
                    "/.blixard/mounts/cache-{}",
                    blake3::hash(mount.id.as_bytes())
                ),
                _ => format!("{MEMORY}/{number}"),
            };
            if mount.kind == MountKind::Secret
                && !self.provide_secret(mount, &source, &mut process).await?
            {
                continue;
            }
            let owner = if mount.kind == MountKind::Bind {
                ""
            } else {
                &mount.owner
            };
            let access = if mount.is_read_only { "ro" } else { "rw" };
            self.exec(script(
                "add_mount",
                [&number, &source, &mount.target, owner, &mount.mode, access],
            ))
            .await?;
            let deleted = if mount.kind == MountKind::Cache {
                ""
            } else {
                &source
            };
            mounted.push(script("remove_mount", [&number, &mount.target, deleted]));
        }
        self.exec(process).await?;
        for remove in mounted.into_iter().rev() {
            self.exec(remove).await?;
        }
        Ok(())
    }

    /// Returns whether it has written the secret to `path`.
    async fn provide_secret(
        &self,
        mount: &Mount,
        path: &str,
        process: &mut Process,
    ) -> Result<bool> {
        let id = &mount.id;
        let secret = match self.build.recipe.secrets.get(id) {
            Some(secret) => secret.to_bytes().ok_or_else(|| {
                ApiError::invalid(format!("the secret `{id}` is neither text nor Base64"))
            })?,
            None if mount.is_required => {
                return Err(ApiError::invalid(format!(
                    "it needs the secret `{id}`; add --secret id={id},src=FILE"
                )));
            }
            None => return Ok(false),
        };
        if let Some(name) = &mount.env {
            let text = str::from_utf8(&secret).ok().filter(|it| !it.contains('\0'));
            let text = text.ok_or_else(|| {
                ApiError::invalid(format!(
                    "the secret `{id}` is binary, so it cannot be a variable; mount it as a file"
                ))
            })?;
            process.env.insert(name.clone(), text.to_owned());
        }
        if !mount.target.is_empty() {
            self.write(path, &secret).await?;
        }
        Ok(!mount.target.is_empty())
    }
}

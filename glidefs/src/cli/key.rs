//! `glidefs key`: the passwords of a prefix, by the configuration, with or without a running server.
//!
//! To change a password: `rotate`, roll the new one out node by node, `rotate --finish`. Until then
//! both open the prefix. Running servers hold the prefix key and notice neither. Passwords that `add`
//! added are none of a rotation's business: they stay.
//!
//! A data key of an export that is open is its owner's to change: then the server of the configuration is asked.

use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use hyper::Method;
use serde::Serialize;

use super::client::{Client, block_on, export_path, within};
use super::{ConfigArgument, KeyCommand, NewSlot, Remote};
use crate::config::{Environment, FullConfig, Secret};
use crate::control::{DataKeyDocument, RenewDataDocument};
use crate::daemon::{self, KeyChanged, KeyWish, Renewed, SlotView};
use crate::program::secret::new_password;
use crate::program::text::table;
use crate::program::{Failure, config_file, output};

const ROTATED: &str = "Both passwords now unlock this prefix. Running servers are unaffected. Next:
  1. put the new password into the configuration of every node, and restart the nodes one by one
  2. then, with the new password in this configuration: glidefs key rotate --finish";
const ACCEPTED: &str = "Accepted this keyring as current. Passwords removed since it was created can unlock the prefix again:
change them with `glidefs key rotate`, and remove their slots.";
/// Between two words to whoever waits for a server.
const WORD_EVERY: Duration = Duration::from_secs(2);
/// Digits of a slot's id where another column has the whole of it.
const SLOT_ID_SHOWN: usize = 16;

#[derive(Debug, Serialize)]
struct Document {
    encrypted: bool,
    added: Option<String>,
    removed: Vec<String>,
    /// False: the keyring that this one replaced could not be noted as such.
    old_keyring_noted: bool,
    /// Afterwards: what stays.
    slots: Vec<SlotDocument>,
}

#[derive(Debug, Serialize)]
struct SlotDocument {
    id: String,
    /// The same for slots that rotations replace one by another: of these `rotate --finish` leaves the newest.
    line: String,
    /// None: the id does not tell.
    added_unix_ms: Option<u64>,
    in_use: bool,
    argon2id_memory_kib: u32,
    argon2id_passes: u32,
    argon2id_lanes: u32,
}

pub(super) fn run(command: KeyCommand, environment: &Environment) -> Result<ExitCode, Failure> {
    match command {
        KeyCommand::List { config, json } => {
            let found = daemon::keys(&load(&config, environment)?, None)?;
            show(&found, json, "")
        }
        KeyCommand::Add(new) => {
            let wish = |password| KeyWish::Add { password };
            with_password(&new, environment, wish, "")
        }
        KeyCommand::Remove {
            slot,
            config,
            in_use,
            json,
        } => {
            let wish = KeyWish::Remove { slot, in_use };
            let changed = daemon::keys(&load(&config, environment)?, Some(wish))?;
            show(
                &changed,
                json,
                "Running servers are unaffected. Servers can no longer start with that password.",
            )
        }
        KeyCommand::AcceptOlder { id, config, json } => {
            let wish = KeyWish::AcceptOlder { version: id };
            let changed = daemon::keys(&load(&config, environment)?, Some(wish))?;
            // No slot is another one by it, and it is not for nothing all the same.
            let was_change = false;
            let accepted = KeyChanged {
                was_change,
                ..changed
            };
            show(&accepted, json, ACCEPTED)
        }
        KeyCommand::RenewData {
            name,
            config,
            request_id,
            json,
        } => {
            let config = load(&config, environment)?;
            let key = renew_data(&config, &name, request_id)?;
            if json {
                output::json(&key);
            } else {
                output::line(data_key_text(&key));
            }
            Ok(ExitCode::SUCCESS)
        }
        KeyCommand::Rotate { new, finish: false } => {
            let wish = |password| KeyWish::Rotate { password };
            with_password(&new, environment, wish, ROTATED)
        }
        KeyCommand::Rotate { new, finish: true } => {
            let config = load(&new.config, environment)?;
            let changed = daemon::keys(&config, Some(KeyWish::Finish))?;
            show(&changed, new.json, &finished_text(&changed))
        }
    }
}

/// Nobody who has the export open is asked to give it up: its owner does it then.
fn renew_data(
    config: &FullConfig,
    name: &str,
    request_id: Option<String>,
) -> Result<DataKeyDocument, Failure> {
    match daemon::renew_data_key(config, name.to_owned(), request_id.as_deref())? {
        Renewed::Done(key) => Ok(key),
        Renewed::Open { volume, why } => {
            let wanted = RenewDataDocument { request_id, volume };
            ask_owner(config, name, &wanted, &why)
        }
    }
}

/// Asks the server of this configuration, which is the owner or says who is.
fn ask_owner(
    config: &FullConfig,
    name: &str,
    wanted: &RenewDataDocument,
    why: &str,
) -> Result<DataKeyDocument, Failure> {
    let remote = Remote::local(config);
    let client = Client::new(&remote)?;
    let path = export_path(name, "/renew-data");
    let body = serde_json::to_string(wanted).expect("our documents are JSON");
    let asking = async {
        let mut answer = pin!(client.change::<DataKeyDocument>(Method::POST, &path, body));
        loop {
            if let Some(said) = within(WORD_EVERY, answer.as_mut()).await {
                return said;
            }
            output::notice("Still waiting for the next publish …");
        }
    };
    let said = block_on(asking).map_err(|failure| {
        Failure::refused(format!(
            "{why}. Only the server that has the volume open can rotate its data key: run \
             this on that node, with its configuration ({})",
            failure.message
        ))
    })?;
    said.or_refused()
}

fn data_key_text(key: &DataKeyDocument) -> String {
    let DataKeyDocument {
        name,
        id,
        from_epoch,
        keys,
        left,
    } = key;
    format!(
        "{name} has a new data key, {id}. It encrypts uploads from now on (epoch {from_epoch}); \
         existing data keeps its old keys. Data keys: {keys}, with room for {left} more."
    )
}

fn load(argument: &ConfigArgument, environment: &Environment) -> Result<FullConfig, Failure> {
    config_file::load(argument.config.as_deref(), environment)
}

fn with_password(
    new: &NewSlot,
    environment: &Environment,
    wish: impl FnOnce(Secret) -> KeyWish,
    next: &str,
) -> Result<ExitCode, Failure> {
    let config = load(&new.config, environment)?;
    let password = new_password(new.new_password_file.as_deref(), environment)?;
    let changed = daemon::keys(&config, Some(wish(password)))?;
    show(&changed, new.json, next)
}

/// What stays, so that nobody takes the rotation for the end of all other passwords.
fn finished_text(changed: &KeyChanged) -> String {
    let others = changed.slots.iter().map(|slot| slot.id);
    let others = others.filter(|id| Some(*id) != changed.in_use).count();
    if others == 0 {
        return "The configured password is now the only password.".to_owned();
    }
    format!(
        "Passwords outside this rotation that also unlock this prefix: {others} (listed \
         above). To remove one: glidefs key remove SLOT"
    )
}

fn show(changed: &KeyChanged, as_json: bool, next: &str) -> Result<ExitCode, Failure> {
    if !changed.is_guarded {
        output::notice(
            "The keys are as shown, but a store error prevented marking the previous keyring \
             as replaced. A rollback to that keyring would go undetected until the next \
             server start or `glidefs key` command marks it.",
        );
    }
    if as_json {
        output::json(&document(changed));
        return Ok(ExitCode::SUCCESS);
    }
    for slot in &changed.removed {
        output::line(format!("Removed slot {}.", slot.id));
    }
    if let Some(slot) = &changed.added {
        output::line(format!("Added slot {}.", slot.id));
    }
    output::line(slots_text(changed));
    if changed.was_change && changed.added.is_none() && changed.removed.is_empty() {
        output::line("No changes needed.");
    }
    if !next.is_empty() {
        output::line(next);
    }
    Ok(ExitCode::SUCCESS)
}

fn slots_text(changed: &KeyChanged) -> String {
    if changed.slots.is_empty() {
        return "This prefix is not encrypted: it has no key slots, and none can be added."
            .to_owned();
    }
    let rows: Vec<_> = changed
        .slots
        .iter()
        .map(|slot| {
            let in_use = if changed.in_use == Some(slot.id) {
                "by this configuration"
            } else {
                ""
            };
            let added = slot.date().unwrap_or_else(|| "unknown".to_owned());
            let id = slot.id.to_string();
            [id, added, in_use.to_owned(), replaced_by(changed, slot)]
        })
        .collect();
    table(["SLOT", "ADDED", "UNLOCKED", "TO BE REPLACED BY"], &rows)
}

/// The beginning of the id of the slot for which `rotate --finish` will remove this one; empty: for none.
fn replaced_by(changed: &KeyChanged, slot: &SlotView) -> String {
    let of_line = |other: &&SlotView| other.line == slot.line;
    let newest = changed.slots.iter().rfind(of_line);
    let newest = newest.filter(|newest| newest.id != slot.id);
    let id = newest.map(|newest| newest.id.to_string());
    id.unwrap_or_default().chars().take(SLOT_ID_SHOWN).collect()
}

fn document(changed: &KeyChanged) -> Document {
    let slot_document = |slot: &SlotView| SlotDocument {
        id: slot.id.to_string(),
        line: slot.line.to_string(),
        added_unix_ms: slot.added.map(|added| added.0),
        in_use: changed.in_use == Some(slot.id),
        argon2id_memory_kib: slot.memory_kib,
        argon2id_passes: slot.passes,
        argon2id_lanes: slot.lanes,
    };
    Document {
        encrypted: !changed.slots.is_empty(),
        added: changed.added.map(|slot| slot.id.to_string()),
        removed: changed
            .removed
            .iter()
            .map(|slot| slot.id.to_string())
            .collect(),
        old_keyring_noted: changed.is_guarded,
        slots: changed.slots.iter().map(slot_document).collect(),
    }
}

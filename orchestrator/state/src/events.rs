//! Records events. Their text is replicated state, so every version must store the same bytes for a given schema:
//! rewording a stored text needs a new schema.

use blixard_api::model::Name;

use super::{EVENTS_MAX, Event, State};

const REJECTED: &str = "change rejected: ";
/// The prefix of each reworded text: since schema 6, and before.
const LEGACY_PREFIXES: &[(&str, &str)] = &[
    ("migrating to ", "moves to "),
    (
        "migrated with a downtime of ",
        "has moved, and stood still for ",
    ),
    ("handed over to the target node", "is handed over"),
    ("the migration failed: ", "it did not move: "),
    ("migration aborted: ", "stays where it is: "),
    ("node left the cluster", "the node has left"),
    ("node drain requested", "the node is to be empty"),
    ("node accepts VMs again", "the node is used again"),
    (
        "node lost: no heartbeat",
        "the node is lost: nobody hears it",
    ),
    ("node is reachable again", "the node is back"),
    (
        "disks changed or reordered: the saved memory is discarded, so the VM will reboot",
        "changed, with other disks or in another order: it boots, and does not go on where it was",
    ),
    ("start requested", "is to run"),
    ("stop requested", "is to stop"),
    ("sleep requested", "is to sleep"),
    ("suspend requested", "is to be suspended"),
    ("deletion requested", "is to be deleted"),
    (REJECTED, "is not changed: "),
    ("idle timeout reached", "is used by nobody"),
    (
        "evicted from its lost node: its disks continue from their last publish",
        "taken from its lost node: its disks go on from what was published last",
    ),
    ("shutting down", "is asked to stop"),
    ("cannot run on this node", "cannot be here"),
    ("powered off by its guest", "was powered off by its guest"),
    (
        "asleep: its disks are in the store",
        "sleeps: all of it is in the store",
    ),
    (
        "suspended: its memory and disks are in the store",
        "is suspended: all of it is in the store",
    ),
    ("running", "runs"),
];

impl State {
    /// Records a text that the state machine generated, in the wording of the active schema.
    pub(super) fn event(&mut self, about: &Name, at_ms: u64, what: String) {
        let what = wording(self.schema, what);
        self.event_verbatim(about, at_ms, what);
    }

    /// Records a text unchanged, such as one that a log entry carries.
    pub(super) fn event_verbatim(&mut self, about: &Name, at_ms: u64, what: String) {
        self.events.push_back(Event {
            revision: self.revision,
            at_ms,
            about: about.clone(),
            what,
        });
        if self.events.len() > EVENTS_MAX {
            // A namespace with more than half of all events evicts only its own.
            let is_own = |it: &Event| it.about.qualifier() == about.qualifier();
            let is_noisy = about.qualifier().is_some()
                && self.events.iter().filter(|it| is_own(it)).count() > EVENTS_MAX / 2;
            let oldest = self.events.iter().position(|it| !is_noisy || is_own(it));
            self.events.remove(oldest.unwrap_or(0));
        }
    }
}

/// Converts a text from the current wording to that of `schema`.
pub(super) fn wording(schema: u32, mut text: String) -> String {
    if schema >= 6 {
        return text;
    }
    if text.starts_with(REJECTED) {
        // The rest is `Refused::DiskTaken` or `Refused::PortTaken`.
        text = text.replace(" belongs to VM ", " belongs to machine ");
    }
    for &(current, legacy) in LEGACY_PREFIXES {
        if let Some(rest) = text.strip_prefix(current) {
            return format!("{legacy}{rest}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Refused;

    #[test]
    fn a_rejected_change_keeps_its_text_before_schema_6() {
        let why = Refused::DiskTaken {
            disk: "d".parse().expect("a name"),
            vm: "web".parse().expect("a name"),
        };
        let text = format!("{REJECTED}{why}");
        assert_eq!(wording(6, text.clone()), text);
        let legacy = "is not changed: disk `d` belongs to machine `web`";
        assert_eq!(wording(5, text), legacy);
    }
}

//! The commands that do more than change one resource.

pub(crate) mod apply;
pub(crate) mod console;
pub(crate) mod dashboard;
pub(crate) mod dev;
pub(crate) mod doctor;
pub(crate) mod events;
pub(crate) mod guest;
pub(crate) mod login;
pub(crate) mod logs;
pub(crate) mod recovery;
pub(crate) mod snapshot;
pub(crate) mod top;

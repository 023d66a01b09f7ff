//! The operations that are more than a change of a spec. Each handler decodes a request and calls the service.

mod automation;
mod cluster;
mod functions;
mod guests;
mod images;
mod storage;
mod vms;

use super::operation::Operation;

pub(super) fn operations() -> Vec<Operation> {
    [
        automation::operations(),
        cluster::operations(),
        functions::operations(),
        guests::operations(),
        images::operations(),
        storage::operations(),
        vms::operations(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

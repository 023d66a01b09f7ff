//! The requests and responses of the HTTP API. Sizes are in bytes, and times in RFC 3339.

mod durability;
mod export;
mod group;
mod operation;
mod placement;
mod reason;
mod root;
mod salvage;
mod scrub;
mod server;
mod snapshot;
mod space;

pub use durability::*;
pub use export::*;
pub use group::*;
pub use operation::*;
pub use placement::*;
pub use reason::*;
pub use root::*;
pub use salvage::*;
pub use scrub::*;
pub use server::*;
pub use snapshot::*;
pub use space::*;

//! The parts of the guest agent that the host shares: the wire protocol, and the archives of `blixard vm cp`.

pub mod archive;
pub mod calls;
pub mod protocol;

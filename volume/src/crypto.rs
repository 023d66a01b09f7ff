//! Encryption keys, password slots and key rotation.

pub(crate) mod keyring;
pub(crate) mod keys;
pub(crate) mod rollback;
pub(crate) mod rotation;
pub(crate) mod slots;

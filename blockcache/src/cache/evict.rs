//! Saves the data that must outlive the oldest chunk before that chunk is reused.

pub(crate) mod relocate;
pub(crate) mod second_chance;

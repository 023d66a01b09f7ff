//! Saves the data that must outlive the oldest chunk before that chunk is reused.

pub(crate) mod copier;
mod hot_frames;
pub(crate) mod relocate;
mod second_chance;
pub(super) mod spill;

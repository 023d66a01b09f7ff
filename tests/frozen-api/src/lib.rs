//! Uses the Rust API of every release, so that a breaking change fails to compile. See README.md.
//!
//! An error here means that the change breaks programs written against a release. Fix the change:
//! never edit or regenerate the pins of a release.
#![allow(warnings, clippy::all)]

#[macro_use]
mod pin;
mod unnameable;

#[rustfmt::skip]
mod v0_1_0;
#[rustfmt::skip]
mod v0_2_0;
#[rustfmt::skip]
mod v0_3_0;
#[rustfmt::skip]
mod v0_4_0;

//! Whole nodes in a simulation, one or two at a time: each test says what happens, and a seed only how.
//!
//! They are here and not beside `glidefs`, because the product in a simulated world is another program to the compiler, and this crate has
//! it compiled already: minutes of each build from nothing.

#![allow(
    clippy::duplicate_mod,
    reason = "each file puts its own words on the node that it drives"
)]

mod cold;
mod groups;
mod indexing;
mod keys;
mod prepare;
mod renew;
mod shard;
mod wake;
mod warm;

//! The tests of this directory form one program, so that the code that they share is compiled and linked once.

mod blixard;
mod clients;
mod crash_points;
mod faults;
mod groups;
mod guests;
mod kills;
mod manual;
mod memory;
mod operations;
mod power;
mod reasons;
mod released_data;
mod seeing;
mod shards;
mod space;
mod store_faults;
mod upgrade;

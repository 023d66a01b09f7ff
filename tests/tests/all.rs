//! All tests of this folder as one program: what they have in common, which is most of the product, is compiled and linked once.
//! nextest gives each test a process of its own all the same.

mod blixard;
mod clients;
mod corrupt;
mod crash_points;
mod endurance;
mod faults;
mod groups;
mod guests;
mod journal;
mod kills;
mod manual;
mod memory;
mod nodes;
mod operations;
mod power;
mod released_data;
mod s3_endpoint;
mod seeing;
mod shards;
mod sim;
mod sim_cache;
mod sim_together;
mod space;
mod store_faults;
mod tidy;
mod tidy_docs;
mod upgrade;

//! All tests of this folder as one program, so that the cache in a simulated world is compiled once and not for each file.

mod company;
mod crash;
mod decay;
mod fills;
mod forks;
mod full;
mod outcomes;
mod second_chance;
mod shrink;
mod together;

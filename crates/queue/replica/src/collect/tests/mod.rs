//! Collector tests on a crashing disk, with the metadata modelled as in-memory rows plus a durable
//! copy.

mod amplification;
mod crash;
mod damage;
mod harness;
mod space;

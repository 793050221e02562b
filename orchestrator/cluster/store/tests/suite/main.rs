//! The store from outside: against a model, as a cluster, on disks that fail, without most of its members, and as several versions.

mod cluster;
mod disks;
mod encryption_at_rest;
mod members;
mod model;
mod recovery;
mod stores;
mod versions;

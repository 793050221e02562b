//! The store from outside: against a model, as a cluster, on disks that fail, without most of its members, and as several versions.

mod cluster;
mod disks;
mod members;
mod model;
mod recovery;
mod rest;
mod stores;
mod versions;

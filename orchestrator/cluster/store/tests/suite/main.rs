//! Store integration tests: model checks, clusters, disk faults, quorum recovery and mixed versions.

mod cluster;
mod disks;
mod encryption_at_rest;
mod members;
mod model;
mod recovery;
mod stores;
mod versions;

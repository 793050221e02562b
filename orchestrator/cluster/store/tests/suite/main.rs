//! Store integration tests: model checks, clusters, disk faults, quorum recovery and mixed versions.

mod cluster;
mod damage;
mod disks;
mod encryption_at_rest;
mod members;
mod model;
mod progress;
mod recovery;
mod revisions;
mod stores;
mod versions;

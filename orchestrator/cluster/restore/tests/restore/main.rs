//! Tests of restores against the real API pipeline and controllers, with simulated disks and time.

mod client;
mod cluster;
mod conflicts;
mod model;
mod requests;
mod scenarios;
mod undecodable;

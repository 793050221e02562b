//! The agent as a whole: against shims that speak the real protocol over real sockets, and an API that only remembers.

#[path = "node/certificates.rs"]
mod certificates;
#[path = "node/changes.rs"]
mod changes;
#[path = "node/claims.rs"]
mod claims;
#[path = "node/csi.rs"]
mod csi;
#[path = "node/mounts.rs"]
mod mounts;
#[path = "node/panics.rs"]
mod panics;
#[path = "node/pods.rs"]
mod pods;
#[path = "node/readiness.rs"]
mod readiness;
#[path = "node/shims.rs"]
mod shims;
#[path = "node/storage.rs"]
mod storage;
#[path = "node/surroundings.rs"]
mod surroundings;

//! Names of the built-in namespaces.

/// The namespace for objects that specify none.
pub const DEFAULT: &str = "default";
/// The namespace for system objects.
pub const SYSTEM: &str = "kube-system";
/// The publicly readable namespace.
pub const PUBLIC: &str = "kube-public";
/// The namespace for node Leases.
pub const NODE_LEASES: &str = "kube-node-lease";

pub const ALL: [&str; 4] = [DEFAULT, SYSTEM, PUBLIC, NODE_LEASES];

//! From NetworkPolicies to packets: two nodes with pods in namespaces of the real kernel, in both families.

mod changes;
mod lan;
mod matrix;
mod model;
#[allow(dead_code, reason = "the data path's own tests use the rest")]
#[path = "../../../../../netstack/dataplane/tests/kernel/namespace.rs"]
mod namespace;
mod node;

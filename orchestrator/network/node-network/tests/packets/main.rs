//! Packet-level NetworkPolicy tests: two dual-stack nodes with pods in real kernel network namespaces.

mod built_in_matrix;
mod changes;
mod lan;
mod matrix;
#[path = "../../../network-policy-rules/tests/rules/model.rs"]
mod model;
#[allow(dead_code, reason = "the data path's own tests use the rest")]
#[path = "../../../../../netstack/dataplane/tests/kernel/namespace.rs"]
mod namespace;
mod node;
mod shared_volumes;

//! The program itself, with nothing but a kubeconfig, against the API on a port of this machine.

mod commands;
mod connection;
mod fake_machines;
mod fixture;
#[path = "../../../../orchestrator/api/server/tests/support/pki.rs"]
#[allow(dead_code, unreachable_pub, reason = "the API's own tests use more of it")]
mod pki;

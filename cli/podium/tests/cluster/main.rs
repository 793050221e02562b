//! Integration tests of the `podium` binary against an API server on a local port, using only a kubeconfig.

mod commands;
mod connection;
mod directory;
mod fake_machines;
mod fixture;
mod name_resolution;
#[path = "../../../../orchestrator/api/server/tests/support/pki.rs"]
#[allow(dead_code, unreachable_pub, reason = "the API's own tests use more of it")]
mod pki;
mod setup;
mod teams;

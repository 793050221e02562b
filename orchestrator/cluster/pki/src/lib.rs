//! The cluster's CA, its rotation, and the certificates and tokens that it issues.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod ca;
pub mod ca_discovery;
pub mod csr_signer;
pub mod node_credential;
pub mod pod_certificates;
pub mod service_account_tokens;
pub mod token_secrets;

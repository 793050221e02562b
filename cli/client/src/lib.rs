//! The client library of the `podium` command: a blocking HTTPS client for the API, cluster credentials and kubeconfig
//! files.

pub mod conditions;
pub mod credentials;
pub mod exit;
pub mod https;
pub mod kubeconfig;

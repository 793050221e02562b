//! Expiring credentials for projected volumes: ServiceAccount tokens and pod certificates.

pub(crate) mod certificates;
mod deadline;
pub(crate) mod tokens;

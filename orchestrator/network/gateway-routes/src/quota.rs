//! How much of the table a namespace may fill. Every node makes and holds all of it, and a small object can stand for much: hosts
//! times matches times listeners.

use std::collections::BTreeMap;

use crate::builder::RouteProblem;

/// Some megabytes of each node at worst, and some hundred Ingresses with certificates.
const POINTS_MAX: usize = 16_384;
/// What a host costs.
pub(crate) const HOST: usize = 8;
/// So many bytes of a certificate cost a point.
pub(crate) const CERTIFICATE_BYTES: usize = 512;

/// What a rule for this host costs on one port. One for many hosts is listed under each of them.
pub(crate) fn rule(host: &str) -> usize {
    if host.is_empty() || host.starts_with('*') { 16 } else { 1 }
}

/// The points that each namespace has used.
#[derive(Debug, Default)]
pub(crate) struct TableQuota(BTreeMap<String, usize>);

impl TableQuota {
    /// All of them, or none.
    pub(crate) fn take(&mut self, namespace: &str, points: usize) -> Result<(), RouteProblem> {
        let used = self.0.entry(namespace.to_owned()).or_default();
        if points > POINTS_MAX - *used {
            let why = "the namespace has more hosts, rules and certificates than nodes take of one";
            return Err(("UnsupportedValue", why.to_owned()));
        }
        *used += points;
        Ok(())
    }
}

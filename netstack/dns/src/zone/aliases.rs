//! Further names of Services, like the aliases of Docker's networks.
//!
//! An alias is answered as `ALIAS.NAMESPACE.svc`, so it cannot name anything outside its Service's namespace. It may
//! have dots and underscores. The parent domains of a dotted alias get NXDOMAIN, because musl ends its search at an
//! empty answer.

use std::collections::{BTreeSet, HashMap};

/// Limits the memory that one Service takes on every node.
const ALIASES_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 253;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Aliases {
    /// The keys (`name.namespace`) of the Services that have each `alias.namespace`.
    services: HashMap<Box<str>, BTreeSet<Box<str>>>,
    /// The reverse of `services`.
    by_service: HashMap<Box<str>, Vec<Box<str>>>,
}

impl Aliases {
    /// Replaces the aliases of one Service. Empty, overlong and excess aliases are ignored.
    pub(super) fn replace(&mut self, namespace: &str, name: &str, aliases: &[String]) {
        let key: Box<str> = format!("{name}.{namespace}").into();
        for alias in self.by_service.remove(&key).unwrap_or_default() {
            let Some(services) = self.services.get_mut(&alias) else { continue };
            services.remove(&key);
            if services.is_empty() {
                self.services.remove(&alias);
            }
        }
        let usable = aliases.iter().filter(|alias| (1..=NAME_BYTES_MAX).contains(&alias.len()));
        for alias in usable.take(ALIASES_MAX) {
            let alias: Box<str> = format!("{}.{namespace}", super::normalize(alias)).into();
            self.services.entry(alias.clone()).or_default().insert(key.clone());
            self.by_service.entry(key.clone()).or_default().push(alias);
        }
    }

    /// Lists the keys of the Services that have `alias.namespace`.
    pub(super) fn services<'a>(&'a self, alias: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        self.services.get(alias).into_iter().flatten().map(AsRef::as_ref)
    }
}

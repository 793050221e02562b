//! Names that an administrator has defined. They apply where the cluster has no record.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{Answer, QueryType, RecordData, computed_addresses};

/// A name that starts with `*.` stands for all subdomains.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CustomNames {
    pub hosts: BTreeMap<String, Vec<IpAddr>>,
    /// A target that starts with `*.` keeps the labels that the name's `*` stands for.
    pub aliases: BTreeMap<String, String>,
}

impl CustomNames {
    /// Looks up the name itself, and then the wildcards of its parent domains, the most specific first.
    pub(super) fn lookup(&self, name: &str, kind: QueryType) -> Option<Answer<'_>> {
        if self.hosts.is_empty() && self.aliases.is_empty() {
            return None;
        }
        let wildcards = name.match_indices('.').map(|(dot, _)| format!("*{}", &name[dot..]));
        std::iter::once(name.to_owned()).chain(wildcards).find_map(|key| {
            let labels = name.strip_suffix(key.trim_start_matches('*')).unwrap_or_default();
            let target = self.aliases.get(&key).map(|target| match target.strip_prefix('*') {
                Some(domain) => Cow::Owned(format!("{labels}{domain}")),
                None => Cow::Borrowed(target.as_str()),
            });
            // Ignore an alias for the queried name itself, such as a wildcard that covers its own target.
            match target.filter(|target| target != name) {
                Some(target) if kind == QueryType::Alias => {
                    Some(Answer::Records(vec![RecordData::Alias(target.into_owned())]))
                }
                Some(target) => Some(Answer::Alias(target)),
                None => match computed_addresses(self.hosts.get(&key)?.iter().copied(), kind) {
                    // The cluster's SOA record does not cover the name.
                    Answer::NoData => Some(Answer::Records(Vec::new())),
                    addresses => Some(addresses),
                },
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exact_name_precedes_a_wildcard_which_skips_its_own_target() {
        let address = IpAddr::from([192, 0, 2, 9]);
        let custom = CustomNames {
            hosts: [("git.a.test".into(), vec![address])].into(),
            aliases: [
                ("*.a.test".into(), "proxy.a.test".into()),
                ("*.b.test".into(), "*.c.test".into()),
            ]
            .into(),
        };
        assert_eq!(
            custom.lookup("git.a.test", QueryType::V4),
            Some(Answer::Addresses(vec![address].into()))
        );
        assert_eq!(custom.lookup("git.a.test", QueryType::V6), Some(Answer::Records(Vec::new())));
        assert_eq!(
            custom.lookup("x.y.a.test", QueryType::V4),
            Some(Answer::Alias("proxy.a.test".into()))
        );
        assert_eq!(
            custom.lookup("x.y.b.test", QueryType::V4),
            Some(Answer::Alias("x.y.c.test".into()))
        );
        assert_eq!(
            ["proxy.a.test", "a.test"].map(|name| custom.lookup(name, QueryType::V4)),
            [None, None]
        );
    }
}

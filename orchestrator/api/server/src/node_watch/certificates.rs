//! Selects the TLS Secrets that the API server streams to every worker node for the built-in Ingress and Gateway API proxy. A Secret is
//! selected if an Ingress or Gateway of one of Podium's classes references it and is allowed to use it.
//!
//! Only Secrets that pass [`is_gateway_secret`] are ever included. Referenced ConfigMaps are tracked in the same way if they have a
//! [`CA_KEY`] or an Ingress's headers, as are the settings of the gateway and of DNS.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

use podium_store::{Record, View};
use podium_types::gateway::{
    CA_KEY, CHARTERING, DEFAULT_CERTIFICATE, GatewayScope, SETTINGS, WITH_CERTIFICATES,
    is_gateway_secret, is_header_map,
};
use podium_types::kind::resources::{CONFIG_MAPS, INGRESSES, SECRETS};
use podium_types::{GroupResource, ObjectKey, custom_dns, namespace};

use crate::stored::parse;

static ALWAYS_NAMED: LazyLock<[Arc<str>; 3]> = LazyLock::new(|| {
    [(CONFIG_MAPS, SETTINGS), (CONFIG_MAPS, custom_dns::CONFIG_MAP), (SECRETS, DEFAULT_CERTIFICATE)]
        .map(|(resource, name)| {
            ObjectKey::new(resource, namespace::SYSTEM, name).storage_key().into()
        })
});
static OF_NAMERS: LazyLock<[String; 3]> =
    LazyLock::new(|| WITH_CERTIFICATES.each_ref().map(prefix));
static OF_CHARTER: LazyLock<[String; 3]> = LazyLock::new(|| CHARTERING.each_ref().map(prefix));

/// Index of referenced TLS Secrets, by store key.
#[derive(Debug, Default)]
pub(super) struct Certificates {
    /// The Secrets that each object references.
    named_by: BTreeMap<Arc<str>, Vec<Arc<str>>>,
    /// All referenced Secrets, and whether each exists with the TLS type.
    named: BTreeMap<Arc<str>, bool>,
    /// The ConfigMaps that Ingresses reference.
    header_maps: BTreeSet<Arc<str>>,
}

impl Certificates {
    /// Builds the index from a view.
    pub(super) fn of(view: &View) -> Self {
        let mut all = Self::default();
        all.read(view, OF_NAMERS.iter().flat_map(|prefix| view.range(prefix)));
        all.settle(view);
        all
    }

    /// Returns the keys of all TLS Secrets that are sent to every node.
    pub(super) fn keys(&self) -> impl Iterator<Item = &Arc<str>> {
        self.named.iter().filter(|(_, counts)| **counts).map(|(key, _)| key)
    }

    /// Returns true if this Secret is sent to every node.
    pub(super) fn include(&self, key: &str) -> bool {
        self.named.get(key) == Some(&true)
    }

    /// Processes a changed key and returns the Secrets that were added or removed.
    pub(super) fn observe(&mut self, key: &Arc<str>, view: &View) -> Vec<Arc<str>> {
        let is_among = |prefixes: &[String]| prefixes.iter().any(|it| key.starts_with(it));
        if let Some(counted) = self.named.get_mut(key) {
            let counts = is_needed(view, key, &self.header_maps);
            let is_news = std::mem::replace(counted, counts) != counts;
            return is_news.then(|| Arc::clone(key)).into_iter().collect();
        }
        if !is_among(&*OF_NAMERS) && !is_among(&*OF_CHARTER) {
            return Vec::new();
        }
        let before: BTreeSet<Arc<str>> = self.keys().cloned().collect();
        if is_among(&*OF_NAMERS) {
            self.named_by.remove(key);
            self.read(view, view.get(key).into_iter());
            self.settle(view);
        } else {
            *self = Self::of(view);
        }
        before.symmetric_difference(&self.keys().cloned().collect()).cloned().collect()
    }

    fn read<'a>(&mut self, view: &View, records: impl Iterator<Item = &'a Arc<Record>>) {
        let mut charter = None;
        for record in records {
            let Some(key) = ObjectKey::parse(&record.key) else { continue };
            let charter = charter.get_or_insert_with(|| {
                GatewayScope::read(|of| view.range(&prefix(of)).map(|it| parse(it)).collect())
            });
            let secrets = charter.certificates(&key.resource, &parse(record));
            let secrets = secrets.iter().map(|secret| secret.storage_key().into());
            self.named_by.insert(Arc::clone(&record.key), secrets.collect());
        }
    }

    fn settle(&mut self, view: &View) {
        let mut known = std::mem::take(&mut self.named);
        let [ingresses, config_maps] = [&INGRESSES, &CONFIG_MAPS].map(prefix);
        let of_ingresses = self
            .named_by
            .iter()
            .filter(|(object, _)| object.starts_with(&ingresses))
            .flat_map(|(_, keys)| keys);
        let header_maps =
            of_ingresses.filter(|key| key.starts_with(&config_maps)).cloned().collect();
        for key in self.header_maps.symmetric_difference(&header_maps) {
            known.remove(key);
        }
        self.header_maps = header_maps;
        for key in self.named_by.values().flatten().chain(&*ALWAYS_NAMED) {
            let counts =
                known.get(key).copied().unwrap_or_else(|| is_needed(view, key, &self.header_maps));
            self.named.insert(Arc::clone(key), counts);
        }
    }
}

fn prefix(resource: &GroupResource) -> String {
    ObjectKey::prefix(resource, None)
}

fn is_needed(view: &View, key: &str, header_maps: &BTreeSet<Arc<str>>) -> bool {
    let Some(object) = view.get(key).map(|it| parse(it)) else { return false };
    if key.starts_with(&prefix(&CONFIG_MAPS)) {
        object["data"][CA_KEY].is_string()
            || (header_maps.contains(key) && is_header_map(&object))
            || ALWAYS_NAMED.iter().any(|named| **named == *key)
    } else {
        is_gateway_secret(&object)
    }
}

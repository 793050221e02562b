//! Selects the TLS Secrets that the API server streams to every worker node for the built-in Ingress and Gateway API
//! proxy. A Secret is selected if an Ingress or Gateway of one of Podium's classes references it and is allowed to use
//! it.
//!
//! Only Secrets that pass [`is_gateway_secret`] are ever included. Referenced ConfigMaps are tracked in the same way if
//! they have a [`CA_KEY`] or an Ingress's headers, as are the settings of the gateway and of DNS.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

use podium_store::{Record, View};
use podium_types::gateway::{
    CA_KEY, CHARTERING, DEFAULT_CERTIFICATE, GatewayScope, SETTINGS, STATE, WITH_CERTIFICATES,
    is_gateway_secret, is_header_map,
};
use podium_types::kind::resources::{CONFIG_MAPS, INGRESSES, SECRETS};
use podium_types::{GroupResource, ObjectKey, custom_dns, namespace};

use crate::stored::parse;

static ALWAYS_REFERENCED: LazyLock<[Arc<str>; 4]> = LazyLock::new(|| {
    [
        (CONFIG_MAPS, SETTINGS),
        (CONFIG_MAPS, STATE),
        (CONFIG_MAPS, custom_dns::CONFIG_MAP),
        (SECRETS, DEFAULT_CERTIFICATE),
    ]
    .map(|(resource, name)| ObjectKey::new(resource, namespace::SYSTEM, name).storage_key().into())
});
static REFERRER_PREFIXES: LazyLock<[String; 4]> =
    LazyLock::new(|| WITH_CERTIFICATES.each_ref().map(prefix));
static SCOPE_PREFIXES: LazyLock<[String; 3]> = LazyLock::new(|| CHARTERING.each_ref().map(prefix));

/// Index of referenced TLS Secrets, by store key.
#[derive(Debug, Default)]
pub(super) struct Certificates {
    /// The Secrets that each object references.
    references: BTreeMap<Arc<str>, Vec<Arc<str>>>,
    /// All referenced Secrets, and whether each exists with the TLS type.
    referenced: BTreeMap<Arc<str>, bool>,
    /// The ConfigMaps that Ingresses reference.
    header_maps: BTreeSet<Arc<str>>,
}

impl Certificates {
    /// Builds the index from a view.
    pub(super) fn build(view: &View) -> Self {
        let mut index = Self::default();
        index.read(view, REFERRER_PREFIXES.iter().flat_map(|prefix| view.range(prefix)));
        index.rebuild_referenced(view);
        index
    }

    /// Returns the keys of all TLS Secrets that are sent to every node.
    pub(super) fn keys(&self) -> impl Iterator<Item = &Arc<str>> {
        self.referenced.iter().filter(|(_, is_sent)| **is_sent).map(|(key, _)| key)
    }

    /// Returns true if this Secret is sent to every node.
    pub(super) fn include(&self, key: &str) -> bool {
        self.referenced.get(key) == Some(&true)
    }

    /// Updates the index for a changed key: a referenced object, an object that holds references, or one that affects
    /// the whole index, which is then rebuilt. Returns the keys that started or stopped being sent to all nodes.
    pub(super) fn observe(&mut self, key: &Arc<str>, view: &View) -> Vec<Arc<str>> {
        let has_prefix_in =
            |prefixes: &[String]| prefixes.iter().any(|prefix| key.starts_with(prefix));
        if let Some(was_sent) = self.referenced.get_mut(key) {
            let is_sent = is_needed(view, key, &self.header_maps);
            let has_changed = std::mem::replace(was_sent, is_sent) != is_sent;
            return if has_changed { vec![Arc::clone(key)] } else { Vec::new() };
        }
        if !has_prefix_in(&*REFERRER_PREFIXES) && !has_prefix_in(&*SCOPE_PREFIXES) {
            return Vec::new();
        }
        let before: BTreeSet<Arc<str>> = self.keys().cloned().collect();
        if has_prefix_in(&*REFERRER_PREFIXES) {
            self.references.remove(key);
            self.read(view, view.get(key).into_iter());
            self.rebuild_referenced(view);
        } else {
            *self = Self::build(view);
        }
        before.symmetric_difference(&self.keys().cloned().collect()).cloned().collect()
    }

    /// Records the Secrets and ConfigMaps that each Ingress or Gateway references and may use.
    fn read<'a>(&mut self, view: &View, records: impl Iterator<Item = &'a Arc<Record>>) {
        let mut scope = None;
        for record in records {
            let Some(key) = ObjectKey::parse(&record.key) else { continue };
            let scope = scope.get_or_insert_with(|| {
                GatewayScope::read(|resource| {
                    view.range(&prefix(resource)).map(|record| parse(record)).collect()
                })
            });
            let secrets = scope.certificates(&key.resource, &parse(record));
            let secrets = secrets.iter().map(|secret| secret.storage_key().into());
            self.references.insert(Arc::clone(&record.key), secrets.collect());
        }
    }

    /// Recomputes which objects are referenced, and whether each is sent to all nodes. The previous result is reused
    /// for an object unless it became or ceased to be a header map: a ConfigMap that an Ingress references.
    fn rebuild_referenced(&mut self, view: &View) {
        let mut previous = std::mem::take(&mut self.referenced);
        let [ingresses, config_maps] = [&INGRESSES, &CONFIG_MAPS].map(prefix);
        let ingress_references = self
            .references
            .iter()
            .filter(|(object, _)| object.starts_with(&ingresses))
            .flat_map(|(_, keys)| keys);
        let header_maps =
            ingress_references.filter(|key| key.starts_with(&config_maps)).cloned().collect();
        for key in self.header_maps.symmetric_difference(&header_maps) {
            previous.remove(key);
        }
        self.header_maps = header_maps;
        for key in self.references.values().flatten().chain(&*ALWAYS_REFERENCED) {
            let is_sent = previous
                .get(key)
                .copied()
                .unwrap_or_else(|| is_needed(view, key, &self.header_maps));
            self.referenced.insert(Arc::clone(key), is_sent);
        }
    }
}

fn prefix(resource: &GroupResource) -> String {
    ObjectKey::prefix(resource, None)
}

/// Whether a referenced Secret or ConfigMap exists and has content that the nodes need.
fn is_needed(view: &View, key: &str, header_maps: &BTreeSet<Arc<str>>) -> bool {
    let Some(object) = view.get(key).map(|record| parse(record)) else { return false };
    if key.starts_with(&prefix(&CONFIG_MAPS)) {
        object["data"][CA_KEY].is_string()
            || (header_maps.contains(key) && is_header_map(&object))
            || ALWAYS_REFERENCED.iter().any(|referenced| **referenced == *key)
    } else {
        is_gateway_secret(&object)
    }
}

//! The ConfigMaps and Secrets of one container's environment. Each is decoded once, however often the container refers to it.

use std::collections::BTreeMap;
use std::sync::Arc;

use podium_types::k8s::api::core::v1::{ConfigMap, Secret};

use crate::interface::ObjectReader;

pub(super) struct Sources<'a> {
    objects: &'a dyn ObjectReader,
    namespace: &'a str,
    config_maps: BTreeMap<String, Option<Arc<ConfigMap>>>,
    secrets: BTreeMap<String, Option<Arc<Secret>>>,
}

impl<'a> Sources<'a> {
    pub(super) fn new(objects: &'a dyn ObjectReader, namespace: &'a str) -> Self {
        Self { objects, namespace, config_maps: BTreeMap::new(), secrets: BTreeMap::new() }
    }

    pub(super) fn config_map(&mut self, name: &str) -> Option<&ConfigMap> {
        self.config_maps
            .entry(name.to_owned())
            .or_insert_with(|| self.objects.config_map(self.namespace, name))
            .as_deref()
    }

    pub(super) fn secret(&mut self, name: &str) -> Option<&Secret> {
        self.secrets
            .entry(name.to_owned())
            .or_insert_with(|| self.objects.secret(self.namespace, name))
            .as_deref()
    }
}

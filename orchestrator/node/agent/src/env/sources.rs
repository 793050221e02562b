//! The ConfigMaps and Secrets of one container's environment. Each is decoded once, however often the container refers
//! to it.

use std::collections::BTreeMap;

use podium_types::config_reference::{
    ConfigEntry, ConfigKind, ConfigObject, ConfigReference, MissingReference,
};

use crate::interface::ObjectReader;

pub(super) struct Sources<'a> {
    objects: &'a dyn ObjectReader,
    namespace: &'a str,
    decoded: BTreeMap<(ConfigKind, String), Option<ConfigObject>>,
}

impl<'a> Sources<'a> {
    pub(super) fn new(objects: &'a dyn ObjectReader, namespace: &'a str) -> Self {
        Self { objects, namespace, decoded: BTreeMap::new() }
    }

    pub(super) fn resolve<'r>(
        &'r mut self,
        reference: ConfigReference<'r>,
    ) -> Result<Vec<ConfigEntry<'r>>, MissingReference> {
        let entry = self.decoded.entry((reference.kind, reference.name.to_owned()));
        let object = entry.or_insert_with(|| self.objects.find_config(self.namespace, reference));
        reference.resolve(self.namespace, object.as_ref())
    }
}

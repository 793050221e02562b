//! `configMap`: the entries of a ConfigMap as files on disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use podium_types::k8s::api::core::v1::{ConfigMap, Volume};

use super::atomic_writer::Files;
use super::driver::Driver;
use super::object_files::{self, Selection};
use super::{LocalVolume, PublishedVolume, Request, VolumeError};
use crate::interface::ObjectReader;

pub(super) struct ConfigMapDriver {
    pub(super) objects: Arc<dyn ObjectReader>,
}

impl Driver for ConfigMapDriver {
    fn name(&self) -> &'static str {
        "configMap"
    }

    fn serves(&self, volume: &Volume) -> bool {
        volume.config_map.is_some()
    }

    fn publish(
        &self,
        request: &Request<'_>,
        local: &mut LocalVolume<'_>,
    ) -> Result<PublishedVolume, VolumeError> {
        let source = Request::source(request.volume.config_map.as_ref())?;
        let wanted = Selection {
            name: &source.name,
            items: source.items.as_deref(),
            mode: source.default_mode,
            optional: source.optional == Some(true),
        };
        let files = files(&*self.objects, request, &wanted)?;
        object_files::publish(request, local.on_disk(), &files)
    }

    fn unpublish(&self, local: &mut LocalVolume<'_>) -> Result<(), VolumeError> {
        local.remove(&local.on_disk())
    }
}

/// Returns the files to project from a ConfigMap.
pub(super) fn files(
    objects: &dyn ObjectReader,
    request: &Request<'_>,
    wanted: &Selection<'_>,
) -> Result<Files, VolumeError> {
    let found = objects.config_map(request.namespace(), wanted.name);
    wanted.files(request, "ConfigMap", found.as_deref().map(entries))
}

fn entries(map: &ConfigMap) -> BTreeMap<&str, &[u8]> {
    let texts = map.data.iter().flatten().map(|(key, value)| (key.as_str(), value.as_bytes()));
    let bytes =
        map.binary_data.iter().flatten().map(|(key, value)| (key.as_str(), value.0.as_slice()));
    texts.chain(bytes).collect()
}

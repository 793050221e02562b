//! `secret` volumes: the entries of a Secret as files, which are never written to a disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use podium_types::k8s::api::core::v1::{Secret, Volume};

use super::atomic_writer::Files;
use super::driver::Driver;
use super::object_files::{self, Selection};
use super::{LocalVolume, PublishedVolume, Request, VolumeError};
use crate::interface::ObjectReader;

pub(super) struct SecretDriver {
    pub(super) objects: Arc<dyn ObjectReader>,
}

impl Driver for SecretDriver {
    fn name(&self) -> &'static str {
        "secret"
    }

    fn serves(&self, volume: &Volume) -> bool {
        volume.secret.is_some()
    }

    fn publish(
        &self,
        request: &Request<'_>,
        local: &mut LocalVolume<'_>,
    ) -> Result<PublishedVolume, VolumeError> {
        let source = Request::source(request.volume.secret.as_ref())?;
        let wanted = Selection {
            name: source.secret_name.as_deref().unwrap_or_default(),
            items: source.items.as_deref(),
            mode: source.default_mode,
            optional: source.optional == Some(true),
        };
        let files = files(&*self.objects, request, &wanted)?;
        object_files::publish(request, local.in_memory(), &files)
    }

    fn unpublish(&self, local: &mut LocalVolume<'_>) -> Result<(), VolumeError> {
        local.remove(&local.in_memory())
    }
}

/// Returns the files to project from a Secret.
pub(super) fn files(
    objects: &dyn ObjectReader,
    request: &Request<'_>,
    wanted: &Selection<'_>,
) -> Result<Files, VolumeError> {
    let found = objects.secret(request.namespace(), wanted.name);
    wanted.files(request, "Secret", found.as_deref().map(entries))
}

fn entries(secret: &Secret) -> BTreeMap<&str, &[u8]> {
    secret.data.iter().flatten().map(|(key, value)| (key.as_str(), value.0.as_slice())).collect()
}

//! `downwardAPI`: fields of the pod itself as files on disk.

use podium_types::k8s::api::core::v1::{DownwardAPIVolumeFile, Volume};

use super::atomic_writer::{File, Files};
use super::driver::Driver;
use super::object_files::{self, mode_of};
use super::{LocalVolume, PublishedVolume, Request, VolumeError};
use crate::downward_api::{self, DownwardApiError};
use crate::pod::spec;

pub(super) struct DownwardApiDriver;

impl Driver for DownwardApiDriver {
    fn name(&self) -> &'static str {
        "downwardAPI"
    }

    fn serves(&self, volume: &Volume) -> bool {
        volume.downward_api.is_some()
    }

    fn publish(
        &self,
        request: &Request<'_>,
        local: &mut LocalVolume<'_>,
    ) -> Result<PublishedVolume, VolumeError> {
        let source = Request::source(request.volume.downward_api.as_ref())?;
        let items = source.items.as_deref().unwrap_or_default();
        let files = files(request, items, source.default_mode)?;
        object_files::publish(request, local.on_disk(), &files)
    }

    fn unpublish(&self, local: &mut LocalVolume<'_>) -> Result<(), VolumeError> {
        local.remove(&local.on_disk())
    }
}

/// Returns the files to project for these downward API fields.
pub(super) fn files(
    request: &Request<'_>,
    items: &[DownwardAPIVolumeFile],
    mode: Option<i32>,
) -> Result<Files, VolumeError> {
    let mut files = Files::new();
    for item in items {
        let content = resolve_item(request, item)?.into_bytes();
        request.budget.add(
            &mut files,
            &item.path,
            File { owner: None, content, mode: mode_of(item.mode.or(mode)) },
        )?;
    }
    Ok(files)
}

fn resolve_item(
    request: &Request<'_>,
    item: &DownwardAPIVolumeFile,
) -> Result<String, DownwardApiError> {
    if let Some(selector) = &item.field_ref {
        return downward_api::field(request.pod, selector, request.field_inputs);
    }
    let Some(selector) = &item.resource_field_ref else {
        return Err(DownwardApiError::NoSelector { path: item.path.clone() });
    };
    let name = selector.container_name.as_deref().unwrap_or_default();
    match spec::containers(request.pod).find(|container| container.name == name) {
        Some(container) => {
            downward_api::resource(request.pod, container, selector, request.field_inputs)
        }
        None => Err(DownwardApiError::ContainerNotFound(name.to_owned())),
    }
}

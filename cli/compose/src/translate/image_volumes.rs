//! Anonymous volumes for the directories that an image declares with `VOLUME`. [`podium_types::image_volumes`] says how
//! they are found.

use std::collections::BTreeSet;

use podium_types::image_volumes::{IMAGE_VOLUMES, select_unmounted};
use podium_types::k8s::api::core::v1::PodTemplateSpec;

use super::mounts::{self, Mount, Source};
use super::pod::PodBuilder;
use super::section::Section;
use super::{Context, names};

/// Returns a mount for each known `VOLUME` of a service's image that `other_mounts` do not cover.
pub(super) fn list_mounts(
    context: &Context<'_>,
    name: &str,
    service: &Section<'_>,
    other_mounts: &[Mount],
) -> Vec<Mount> {
    let declared = find_declared(context, name, service).unwrap_or_default();
    let targets = select_unmounted(&declared, other_mounts.iter().map(|mount| &*mount.target));
    let source = Source::Anonymous {
        service: name.to_owned(),
        is_per_pod: mounts::has_several_pods(service),
        copies: true,
    };
    let to_mount = |target| Mount {
        source: source.clone(),
        target,
        is_read_only: false,
        is_for_image: true,
        location: service.locate("image").clone(),
    };
    targets.into_iter().map(to_mount).collect()
}

/// Asks the node to check the mounts against the image. Printed manifests do not, because no command would act on the
/// answer.
pub(super) fn annotate(context: &Context<'_>, mounts: &[Mount], pod: &mut PodBuilder<'_>) {
    if context.settings.existing.is_some() {
        let targets: BTreeSet<&String> =
            mounts.iter().filter(|mount| mount.is_for_image).map(|mount| &mount.target).collect();
        pod.annotate(IMAGE_VOLUMES, serde_json::json!(targets).to_string());
    }
}

/// Returns the `VOLUME` paths of a service's image: those that a node has reported, or else those that the deployed
/// service has, or else those of deployed services with the same image. The node corrects a wrong guess.
fn find_declared(
    context: &Context<'_>,
    name: &str,
    service: &Section<'_>,
) -> Option<BTreeSet<String>> {
    let workload = names::service(name);
    if let Some(reported) = context.settings.image_volumes.get(&workload) {
        return Some(reported.clone());
    }
    let templates = &context.settings.existing.as_ref()?.templates;
    if let Some(template) = templates.get(&workload) {
        return read_annotation(template);
    }
    let image = service.node.text_at("image")?;
    let with_same_image = templates.values().filter(|template| runs_image(template, &image));
    Some(with_same_image.filter_map(read_annotation).flatten().collect())
}

fn runs_image(template: &PodTemplateSpec, image: &str) -> bool {
    let mut containers = template.spec.iter().flat_map(|spec| &spec.containers);
    let is_same = |pinned: &str| pinned == image || pinned.split('@').next() == Some(image);
    containers.any(|container| container.image.as_deref().is_some_and(is_same))
}

/// An invalid value can count as unknown, because the node starts no container whose `VOLUME`s lack their mounts.
fn read_annotation(template: &PodTemplateSpec) -> Option<BTreeSet<String>> {
    let text = template.metadata.as_ref()?.annotations.as_ref()?.get(IMAGE_VOLUMES)?;
    serde_json::from_str(text).ok()
}

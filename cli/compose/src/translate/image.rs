//! A service's image. As in Swarm, pods name it by the digest that its tag had at the deployment, so that no restart
//! changes it or needs the registry.

use podium_types::k8s::api::core::v1::LocalObjectReference;

use super::pod::PodBuilder;
use super::section::Section;
use super::{Build, Context, names};

/// An image as the file names it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestedImage {
    pub name: String,
    /// Kubernetes' `imagePullPolicy`.
    pub pull_policy: &'static str,
}

/// What a node has found under the name of a [`RequestedImage`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvedImage {
    pub digest: String,
    pub node: String,
}

/// Sets the container's image, pull policy, pull secret and runtime class. An image that this or another service builds
/// is never pulled.
pub(super) fn configure(
    context: &Context<'_>,
    service: &Section<'_>,
    builds: &[Build],
    pod: &mut PodBuilder<'_>,
) {
    let image = service.text("image");
    let own_build = builds.iter().find(|build| build.service == pod.service);
    let build =
        own_build.or_else(|| builds.iter().find(|build| image.is_some() && build.image == image));
    let policy = match service.text("pull_policy").as_deref() {
        _ if build.is_some() => "Never",
        None | Some("missing" | "if_not_present" | "build") => "IfNotPresent",
        Some("always") => "Always",
        Some("never") => "Never",
        Some(_) => {
            service.refuse("pull_policy", "use `always`, `never`, `missing` or `build`");
            "IfNotPresent"
        }
    };
    pod.container.image_pull_policy = Some(policy.to_owned());
    pod.container.image = match build {
        Some(build) => Some(
            context.settings.built_images.get(&build.service).unwrap_or(&build.repository).clone(),
        ),
        None => image,
    };
    match &pod.container.image {
        None => service.refuse("image", "the image's name is empty; is a variable unset?"),
        Some(image)
            if image.ends_with(':')
                || image.starts_with('/')
                || image.contains(char::is_whitespace) =>
        {
            service.report.fail(
                service.locate("image").invalid(image, "an image's name; is a variable unset?"),
            );
        }
        Some(_) => {}
    }
    let name = pod.container.image.clone().unwrap_or_default();
    pod.requested_image = RequestedImage { name, pull_policy: policy };
    // A build's tag depends on its content.
    if build.is_none() {
        pin_digest(context, pod);
    }
    pod.spec.image_pull_secrets =
        context.settings.pull_secret.clone().map(|name| vec![LocalObjectReference { name }]);
    pod.spec.runtime_class_name = service.text("runtime").filter(|runtime| runtime != "runc");
}

/// Adds the digest that a node has just found, or else the one that the service has for the same tag.
fn pin_digest(context: &Context<'_>, pod: &mut PodBuilder<'_>) {
    let Some(existing) = context.existing() else { return };
    let (workload, name) = (pod.name(), &pod.requested_image.name);
    if !name.contains('@') {
        let find_deployed = || {
            let container = existing.templates.get(&workload)?.spec.as_ref()?.containers.first()?;
            let digest = container.image.as_ref()?.strip_prefix(name)?.strip_prefix('@')?;
            Some((digest, existing.image_nodes.get(&workload)))
        };
        let resolved = context.settings.resolved_images.get(&workload);
        let resolved = resolved.map(|image| (image.digest.as_str(), Some(&image.node)));
        let Some((digest, node)) = resolved.or_else(find_deployed) else { return };
        pod.container.image = Some(format!("{name}@{digest}"));
        pod.workload_annotations.extend(node.map(|node| (names::IMAGE_NODE, node.clone())));
    }
    if pod.requested_image.pull_policy == "Always" {
        pod.container.image_pull_policy = Some("IfNotPresent".to_owned());
    }
}

//! `build`, as the arguments that docker, podman and buildah have in common.

use std::collections::BTreeMap;

use super::section::Section;
use super::{Context, names};
use crate::error::Location;

/// An image to build before the stack is deployed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Build {
    pub service: String,
    pub location: Location,
    /// The name for the result, without a tag.
    pub repository: String,
    /// A directory or URL.
    pub context: String,
    /// The options of the builder's `build` command, each as one word.
    pub options: Vec<String>,
    pub inline_dockerfile: Option<String>,
    /// The service's `image`, by which other services can refer to the result.
    pub(super) image: Option<String>,
}

/// Lists the images to build. A service that also has an `image` is skipped if it always pulls, or if the user prefers
/// images.
pub(super) fn read_all(
    context: &Context<'_>,
    services: &BTreeMap<&str, Section<'_>>,
) -> Vec<Build> {
    let mut builds = Vec::new();
    for (name, service) in services {
        service.accept(&["build"]);
        let image = service.text("image");
        let is_pulled = service.text("pull_policy").is_some_and(|policy| policy == "always");
        if image.is_some() && (is_pulled || context.settings.prefers_images) {
            continue;
        }
        let Some(build) = service.section("build") else { continue };
        let directory = build.text("context").unwrap_or_default();
        builds.push(Build {
            service: (*name).to_owned(),
            location: build.node.location.clone(),
            repository: format!("localhost/{}/{}", context.project.name, names::service(name)),
            options: read_options(context, service, &build, &directory),
            context: directory,
            inline_dockerfile: build.text("dockerfile_inline"),
            image,
        });
    }
    builds
}

/// Translates a service's `build` to options of the builder's `build` command. `directory` is the build context, which
/// may also be a URL.
fn read_options(
    context: &Context<'_>,
    service: &Section<'_>,
    build: &Section<'_>,
    directory: &str,
) -> Vec<String> {
    let mut options = Vec::new();
    if let Some(file) = build.text("dockerfile") {
        let base = if directory.starts_with('/') { directory } else { "" };
        options.push(format!("--file={}", std::path::Path::new(base).join(file).display()));
    }
    for (key, option) in
        [("args", "build-arg"), ("labels", "label"), ("additional_contexts", "build-context")]
    {
        options.extend(
            build.pairs(key).iter().map(|(name, value)| format!("--{option}={name}={value}")),
        );
    }
    if build.pairs("additional_contexts").iter().any(|(_, value)| value.starts_with("service:")) {
        build.refuse(
            "additional_contexts",
            "another service cannot be a context; use a stage of one Dockerfile",
        );
    }
    for (key, option) in [("target", "target"), ("network", "network"), ("shm_size", "shm-size")] {
        options.extend(build.text(key).map(|value| format!("--{option}={value}")));
    }
    for (key, option) in [("ssh", "ssh"), ("extra_hosts", "add-host")] {
        options.extend(build.texts(key).iter().map(|value| format!("--{option}={value}")));
    }
    for (key, option) in [("no_cache", "--no-cache"), ("pull", "--pull")] {
        options.extend(build.is_true(key).then(|| option.to_owned()));
    }
    let platforms = build.texts("platforms");
    match (service.text("platform"), platforms.as_slice()) {
        (Some(platform), _) => options.push(format!("--platform={platform}")),
        (None, [platform]) => options.push(format!("--platform={platform}")),
        (None, []) => {}
        (None, _) => build.warn("platforms", "only the builder's own platform is built; choose another with the service's `platform`"),
    }
    for secret in build.items("secrets") {
        let source = secret.text_at("source").or(secret.as_text()).unwrap_or_default();
        let id = secret.text_at("target").unwrap_or_else(|| source.clone());
        let definition =
            context.project.root.get("secrets").and_then(|secrets| secrets.get(&source));
        let find = |key| definition?.text_at(key);
        match (find("file"), find("environment")) {
            (Some(file), _) => options.push(format!("--secret=id={id},src={file}")),
            (None, Some(variable)) => options.push(format!("--secret=id={id},env={variable}")),
            (None, None) => build
                .report
                .refuse(&secret.location, "a secret for a build needs `file` or `environment`"),
        }
    }
    options
}

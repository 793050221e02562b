//! A bundle: one folder with what a cluster needs where there is no internet.
//!
//! ```text
//! podium           the command line
//! image/           the operating system, as the rig and `podium image iso` take it
//! containers/      an OCI image layout with the images that the manifests name, each under its name
//! manifests.yaml   all of them, one behind the other
//! SHA256SUMS
//! ```
//!
//! skopeo gets the containers' images, with the credentials and mirrors that it has on the building machine.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use serde_json::Value;

use crate::built_image::{BuiltImage, new_folder};
use crate::{checksums, host_tools};

const IMAGE: &str = "image";
const CONTAINERS: &str = "containers";
const MANIFESTS: &str = "manifests.yaml";
/// The lists of a pod that name images.
const LISTS: [&str; 3] = ["containers", "initContainers", "ephemeralContainers"];

/// What goes into a bundle.
#[derive(Debug)]
pub struct Options {
    /// The operating system.
    pub image: BuiltImage,
    /// `podium`.
    pub program: PathBuf,
    /// Files as for `kubectl apply`.
    pub manifests: Vec<PathBuf>,
    /// Images that no pod in them names, as those that an operator starts.
    pub also: Vec<String>,
}

/// The containers' images of a bundle.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ImageReferences {
    /// All of them.
    pub images: BTreeSet<String>,
    /// Those for which a pod asks its registry even so, by its pull policy.
    pub always_pulled: BTreeSet<String>,
}

/// A bundle whose files are whole.
#[derive(Debug)]
pub struct Bundle {
    /// The folder of the operating system's image.
    pub image: PathBuf,
    /// The image layout, if there is any image.
    pub containers: Option<PathBuf>,
    /// The manifests, if there is any.
    pub manifests: Option<PathBuf>,
}

impl Bundle {
    /// Makes the folder `out`. `local` says in skopeo's words where an image is that is not to come from its registry.
    ///
    /// # Errors
    /// The folder exists, a manifest is no YAML, or an image is not to be had.
    pub fn make(
        options: &Options,
        local: impl Fn(&str) -> Option<String>,
        out: &Path,
    ) -> anyhow::Result<ImageReferences> {
        let (mut named, mut texts) = (ImageReferences::default(), Vec::new());
        named.images.extend(options.also.iter().map(|name| with_tag(name)));
        for file in &options.manifests {
            let text = fs::read_to_string(file).with_context(|| file.display().to_string())?;
            named.read(&text).with_context(|| file.display().to_string())?;
            texts.push(text);
        }
        new_folder(out, |out| {
            for name in &named.images {
                let copied = copy(name, local(name), &out.join(CONTAINERS));
                copied.with_context(|| format!("the image {name}"))?;
            }
            if !texts.is_empty() {
                fs::write(out.join(MANIFESTS), texts.join("\n---\n"))?;
            }
            options.image.copy_to(&out.join(IMAGE))?;
            fs::copy(&options.program, out.join("podium"))?;
            checksums::write(out)
        })?;
        Ok(named)
    }

    /// Whether a folder is meant to be one.
    #[must_use]
    pub fn is_in(folder: &Path) -> bool {
        folder.join(checksums::SUMS).is_file() && folder.join(IMAGE).is_dir()
    }

    /// Reads all of it.
    ///
    /// # Errors
    /// It is none, or a file is missing or not what it was.
    pub fn open(folder: &Path) -> anyhow::Result<Self> {
        ensure!(Self::is_in(folder), "{} is no folder of `podium bundle`", folder.display());
        checksums::check(folder)?;
        let part = |name| Some(folder.join(name)).filter(|path| path.exists());
        let image = folder.join(IMAGE);
        Ok(Self { image, containers: part(CONTAINERS), manifests: part(MANIFESTS) })
    }
}

impl ImageReferences {
    fn read(&mut self, manifests: &str) -> anyhow::Result<()> {
        let documents: Vec<Value> = serde_saphyr::from_multiple(manifests)
            .map_err(|error| anyhow::anyhow!("{}", error.without_snippet()))?;
        documents.iter().for_each(|document| self.search(document));
        Ok(())
    }

    /// Pods are found at any depth, and so in the templates of kinds that nobody here knows.
    fn search(&mut self, value: &Value) {
        let list = |name: &str| value[name].as_array().into_iter().flatten();
        for container in LISTS.into_iter().flat_map(list) {
            self.note(&container["image"], &container["imagePullPolicy"]);
        }
        for volume in list("volumes") {
            self.note(&volume["image"]["reference"], &volume["image"]["pullPolicy"]);
        }
        let fields = value.as_object().into_iter().flat_map(serde_json::Map::values);
        fields.chain(value.as_array().into_iter().flatten()).for_each(|below| self.search(below));
    }

    fn note(&mut self, image: &Value, policy: &Value) {
        let Some(name) = image.as_str().map(with_tag) else { return };
        if policy.as_str().map_or(name.ends_with(":latest"), |policy| policy == "Always") {
            self.always_pulled.insert(name.clone());
        }
        self.images.insert(name);
    }
}

/// With a digest or a tag, and not both: beside a digest a tag means nothing, and skopeo refuses it.
fn with_tag(name: &str) -> String {
    let (named, digest) = name.split_once('@').map_or((name, None), |(it, at)| (it, Some(at)));
    let tagged = named.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
    match (tagged, digest) {
        (_, Some(digest)) => format!("{}@{digest}", tagged.map_or(named, |(name, _)| name)),
        (Some(_), None) => name.to_owned(),
        (None, None) => format!("{name}:latest"),
    }
}

fn copy(name: &str, local: Option<String>, layout: &Path) -> anyhow::Result<()> {
    let mut skopeo = Command::new("skopeo");
    skopeo.args(["--override-os=linux", "--override-arch=amd64", "copy", "--quiet"]);
    if name.contains('@') {
        // The digest may be that of an index, and has to stay what it is.
        skopeo.args(["--all", "--preserve-digests"]);
    }
    // From inside: skopeo would take a colon in the folder's path for the beginning of the name.
    fs::create_dir_all(layout)?;
    skopeo.current_dir(layout).arg(local.unwrap_or_else(|| format!("docker://{name}")));
    host_tools::run("skopeo", skopeo.arg(format!("oci:.:{name}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_are_found_wherever_a_pod_is_described() {
        let manifests = "
kind: CronJob
spec: {jobTemplate: {spec: {template: {spec: {
  initContainers: [{image: 'host:5000/first'}],
  containers: [{image: 'app:1'}, {image: 'pinned:1@sha256:00'}, {image: tool, imagePullPolicy: Never}],
  volumes: [{image: {reference: 'data:2', pullPolicy: Always}}, {emptyDir: {}}]}}}}}
---
---
kind: List
items: [{spec: {containers: [{image: 'app:1'}]}}, {kind: ConfigMap, data: {image: none}}]
";
        let mut named = ImageReferences::default();
        named.read(manifests).expect("YAML");
        let all = ["app:1", "data:2", "host:5000/first:latest", "pinned@sha256:00", "tool:latest"];
        assert_eq!(Vec::from_iter(&named.images), all);
        assert_eq!(Vec::from_iter(&named.always_pulled), ["data:2", "host:5000/first:latest"]);
    }
}

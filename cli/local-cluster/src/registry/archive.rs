//! Lists the images in an archive from `docker save`, `podman save`, `ko` or `skopeo`.
//!
//! A `docker-archive` lists its images in `manifest.json`, and an `oci-archive` in `index.json`
//! (containers-transports(5), image-spec 1.1). A file with both is read as a `docker-archive`.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use serde_json::Value;

/// The default registry for unqualified image names.
const DEFAULT_HOST: &str = "docker.io";
/// Annotations with the image name, in order of preference: containerd's full name, then the OCI name, which may be
/// only a tag.
const NAMES: [&str; 2] = ["io.containerd.image.name", "org.opencontainers.image.ref.name"];
/// Size limit for `manifest.json` and `index.json`.
const LIST_BYTES_MAX: u64 = 4 << 20;

/// An image in an archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArchivedImage {
    /// The skopeo reference of the image.
    pub source: String,
    pub name: Name,
}

/// A fully qualified image name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Name {
    /// The registry: `docker.io`.
    pub host: String,
    /// The repository, such as `library/busybox`.
    pub repository: String,
    /// The tag, such as `latest`.
    pub tag: String,
}

impl Name {
    /// Parses a name in the format of a container's `image` field. Digests are rejected.
    pub fn read(text: &str) -> anyhow::Result<Self> {
        ensure!(!text.contains('@'), "{text:?} is a digest, not a name with a tag");
        let (path, tag) = match text.rsplit_once(':') {
            Some((path, tag)) if !tag.contains('/') => (path, tag),
            _ => (text, "latest"),
        };
        let is_host = |part: &str| part.contains(['.', ':']) || part == "localhost";
        let (host, repository) = match path.split_once('/') {
            Some((host, rest)) if is_host(host) => (host, rest.to_owned()),
            Some(_) => (DEFAULT_HOST, path.to_owned()),
            None => (DEFAULT_HOST, format!("library/{path}")),
        };
        ensure!(!repository.is_empty() && !tag.is_empty(), "{text:?} is not a valid image name");
        Ok(Self { host: host.to_owned(), repository, tag: tag.to_owned() })
    }
}

/// Lists the named images in an archive.
pub fn images(path: &Path) -> anyhow::Result<Vec<ArchivedImage>> {
    let file = path.display().to_string();
    let lists = read_lists(path).with_context(|| format!("{file} is not an image archive"))?;
    let images = if let Some(list) = lists.get("manifest.json") {
        list_docker_images(list, &file)?
    } else if let Some(index) = lists.get("index.json") {
        list_oci_images(index, &file)?
    } else {
        bail!("{file} is not an image archive: it has neither manifest.json nor index.json");
    };
    ensure!(
        !images.is_empty(),
        "no image in {file} has a name: save it by its name, as `docker save app:1`"
    );
    Ok(images)
}

/// Reads an archive's image lists by file name: Docker's `manifest.json` and OCI's `index.json`.
fn read_lists(path: &Path) -> anyhow::Result<BTreeMap<String, Value>> {
    let mut archive = tar::Archive::new(std::fs::File::open(path)?);
    let mut lists = BTreeMap::new();
    for entry in archive.entries()? {
        let entry = entry?;
        let name = entry.path()?.display().to_string();
        let name = name.trim_start_matches("./").to_owned();
        if matches!(name.as_str(), "manifest.json" | "index.json") {
            let mut text = String::new();
            entry.take(LIST_BYTES_MAX).read_to_string(&mut text)?;
            lists.insert(name, serde_json::from_str(&text)?);
        }
    }
    Ok(lists)
}

fn list_docker_images(list: &Value, file: &str) -> anyhow::Result<Vec<ArchivedImage>> {
    let mut images = Vec::new();
    for (number, image) in list.as_array().into_iter().flatten().enumerate() {
        for tag in image["RepoTags"].as_array().into_iter().flatten().filter_map(Value::as_str) {
            let source = format!("docker-archive:{file}:@{number}");
            images.push(ArchivedImage { source, name: Name::read(tag)? });
        }
    }
    Ok(images)
}

fn list_oci_images(index: &Value, file: &str) -> anyhow::Result<Vec<ArchivedImage>> {
    let mut images = Vec::new();
    for manifest in index["manifests"].as_array().into_iter().flatten() {
        let annotation = |name: &str| manifest["annotations"][name].as_str();
        let Some(name) = NAMES.iter().copied().find_map(annotation) else { continue };
        // skopeo selects an image by this annotation. Without it, the archive must contain only one image.
        let source = match annotation(NAMES[1]) {
            Some(reference) => format!("oci-archive:{file}:{reference}"),
            None => format!("oci-archive:{file}"),
        };
        images.push(ArchivedImage { source, name: Name::read(name)? });
    }
    Ok(images)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn archive(name: &str, list: &Value) -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let text = list.to_string();
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        let mut archive = tar::Builder::new(file.reopen().expect("the file"));
        archive.append_data(&mut header, name, text.as_bytes()).expect("an entry");
        archive.finish().expect("an archive");
        file
    }

    fn shown(file: &tempfile::NamedTempFile) -> Vec<String> {
        let path = file.path().display().to_string();
        let show = |it: ArchivedImage| {
            let Name { host, repository, tag } = it.name;
            format!("{} {host} {repository} {tag}", it.source.replace(&path, "FILE"))
        };
        images(file.path()).expect("images").into_iter().map(show).collect()
    }

    #[test]
    fn docker_archive_images_are_named_by_tags() {
        let list = json!([
            {"RepoTags": ["app:1", "ghcr.io/me/app:1"]},
            {"RepoTags": null},
            {"RepoTags": ["localhost:5000/deep/er/tool:v2"]},
        ]);
        assert_eq!(
            shown(&archive("manifest.json", &list)),
            [
                "docker-archive:FILE:@0 docker.io library/app 1",
                "docker-archive:FILE:@0 ghcr.io me/app 1",
                "docker-archive:FILE:@2 localhost:5000 deep/er/tool v2",
            ]
        );
    }

    #[test]
    fn oci_archive_images_are_named_by_annotations() {
        let list = json!({"manifests": [
            {"annotations": {"org.opencontainers.image.ref.name": "1", "io.containerd.image.name": "docker.io/me/app:1"}},
            {"annotations": {"org.opencontainers.image.ref.name": "example.com/tool"}},
        ]});
        assert_eq!(
            shown(&archive("./index.json", &list)),
            [
                "oci-archive:FILE:1 docker.io me/app 1",
                "oci-archive:FILE:example.com/tool example.com tool latest",
            ]
        );
    }

    #[test]
    fn archive_without_named_images_is_rejected() {
        let nameless = archive("manifest.json", &json!([{"RepoTags": null}]));
        let error = images(nameless.path()).expect_err("no name").to_string();
        assert!(error.contains("save it by its name"), "{error}");
        let other = archive("something", &json!({}));
        let error = images(other.path()).expect_err("no list").to_string();
        assert!(error.contains("neither manifest.json nor index.json"), "{error}");
    }
}

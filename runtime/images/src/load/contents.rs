//! Parsing of an archive's image list, names and layers.
//!
//! The OCI image layout uses `index.json`, and the legacy Docker format `manifest.json`. If both exist, `index.json`
//! wins, because it has the registry's digests. The legacy format has no manifests: the image digest is that of the
//! configuration, and layers are identified by diff ID.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::archive::Archive;
use super::{ArchiveUpload, LoadError, invalid, verify};
use crate::config::Platform;
use crate::layer_stack::LAYERS_MAX;
use crate::manifest::{Configuration, DOCUMENTS_MAX, Document, ImageDefaults};
use crate::pull::{CONFIGURATION_BYTES_MAX, MANIFEST_BYTES_MAX};
use crate::reference::{Digest, Reference, ReferenceError};

/// Maximum number of image names in an archive. All of them must fit into one response between machines.
const NAMES_MAX: usize = 256;
/// The annotations that name an image: containerd's full name, then the OCI one, which may be only a tag.
const ANNOTATIONS: [&str; 2] = ["io.containerd.image.name", "org.opencontainers.image.ref.name"];

/// An entry of the archive's image list.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Entry {
    /// An entry of an OCI layout: a manifest, or an index of several manifests.
    Layout(Digest),
    /// An entry in Docker's legacy format. The paths are shared by all names of the image.
    Docker { config: Arc<str>, layers: Arc<[String]> },
}

/// An image whose manifest and configuration match their digests.
pub(super) struct VerifiedImage {
    pub(super) digest: Digest,
    pub(super) manifest: Digest,
    pub(super) config: Digest,
    pub(super) size_bytes: u64,
    /// The image's layers, bottom first.
    pub(super) layers: Vec<Layer>,
    pub(super) defaults: ImageDefaults,
}

pub(super) struct Layer {
    /// The path in the archive.
    pub(super) path: String,
    pub(super) digest: Option<Digest>,
    pub(super) diff_id: Digest,
}

/// Images with their names, if they have any.
type ImageList = Vec<(Option<String>, Entry)>;

/// The images to load, by name.
pub(super) fn list(
    archive: &Archive,
    upload: &ArchiveUpload,
) -> Result<BTreeMap<Reference, Entry>, LoadError> {
    let mut listed =
        if archive.has("index.json") { list_oci_layout(archive)? } else { ImageList::new() };
    if listed.iter().all(|(name, _)| name.is_none()) && archive.has("manifest.json") {
        listed = list_docker_manifest(archive)?;
    }
    let Some((_, first)) = listed.first() else {
        return Err(invalid("the archive lists no image in either index.json or manifest.json"));
    };
    if let Some(name) = &upload.name {
        if listed.iter().any(|(_, entry)| entry != first) {
            return Err(invalid(
                "the archive contains several images, so a single name cannot be assigned",
            ));
        }
        return Ok(BTreeMap::from([(name.clone(), first.clone())]));
    }
    let mut named = BTreeMap::new();
    for (name, entry) in listed {
        let Some(name) = name else { continue };
        let name: Reference =
            name.parse().map_err(|error: ReferenceError| invalid(format!("{error}")))?;
        if named.insert(name.clone(), entry.clone()).is_some_and(|other| other != entry) {
            return Err(invalid(format!("the archive contains two images with the name {name}")));
        }
    }
    match named.len() {
        0 => {
            Err(invalid("no image in the archive has a name: save it by its name, or give it one"))
        }
        1..=NAMES_MAX => Ok(named),
        _ => Err(invalid(format!("the archive has more than {NAMES_MAX} image names"))),
    }
}

/// Lists the images in `index.json`. An annotation that is only a tag does not count as a name.
fn list_oci_layout(archive: &Archive) -> Result<ImageList, LoadError> {
    #[derive(Deserialize)]
    struct Index {
        manifests: Vec<Item>,
    }
    #[derive(Deserialize)]
    struct Item {
        digest: Digest,
        annotations: Option<BTreeMap<String, String>>,
    }
    let index: Index = parse("index.json", &archive.read("index.json", MANIFEST_BYTES_MAX)?)?;
    let entry = |Item { digest, annotations }| {
        let mut annotations = annotations.unwrap_or_default();
        let name = ANNOTATIONS.iter().find_map(|key| annotations.remove(*key));
        (name.filter(|name| name.contains(['/', ':'])), Entry::Layout(digest))
    };
    Ok(index.manifests.into_iter().map(entry).collect())
}

/// Lists the images in Docker's `manifest.json`, with one entry for each name.
fn list_docker_manifest(archive: &Archive) -> Result<ImageList, LoadError> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Item {
        config: String,
        repo_tags: Option<Vec<String>>,
        layers: Option<Vec<String>>,
    }
    let list = archive.read("manifest.json", MANIFEST_BYTES_MAX)?;
    let mut listed = ImageList::new();
    for Item { config, repo_tags, layers } in parse::<Vec<Item>>("manifest.json", &list)? {
        let layers = layers.unwrap_or_default();
        if layers.len() > LAYERS_MAX {
            let count = layers.len();
            return Err(invalid(format!(
                "an image has {count} layers, which exceeds the limit of {LAYERS_MAX}"
            )));
        }
        let entry = Entry::Docker { config: config.into(), layers: layers.into() };
        let names = repo_tags.unwrap_or_default();
        if listed.len() + names.len() > NAMES_MAX {
            return Err(invalid(format!("the archive has more than {NAMES_MAX} image names")));
        }
        if names.is_empty() {
            listed.push((None, entry.clone()));
        }
        listed.extend(names.into_iter().map(|name| (Some(name), entry.clone())));
    }
    Ok(listed)
}

impl Entry {
    /// Reads the image's manifest and configuration.
    pub(super) fn read(
        self,
        archive: &Archive,
        name: &Reference,
        platform: &Platform,
    ) -> Result<VerifiedImage, LoadError> {
        let verified = match self {
            Self::Layout(digest) => search(archive, digest, platform)?,
            Self::Docker { config, layers } => {
                let bytes = archive.read(&config, CONFIGURATION_BYTES_MAX)?;
                // `<digits>.json`, `blobs/sha256/<digits>` or `sha256:<digits>`
                let digits = config.trim_end_matches(".json").rsplit(['/', ':']).next();
                if let Ok(expected) = format!("sha256:{}", digits.unwrap_or_default()).parse() {
                    verify("config", &expected, &Digest::of(&bytes))?;
                }
                if let Some(other) = parse_configuration(&bytes)?.find_platform_mismatch(platform) {
                    return Err(invalid(format!("it is made for {other}, not for {platform}")));
                }
                build_image(archive, &bytes, layers.iter().map(|path| (path.clone(), None)))?
            }
        };
        if let Some(expected) = name.digest() {
            verify("manifest", expected, &verified.digest)?;
        }
        Ok(verified)
    }
}

/// Searches a manifest or an index, depth first, for the best image for `platform`.
fn search(
    archive: &Archive,
    digest: Digest,
    platform: &Platform,
) -> Result<VerifiedImage, LoadError> {
    // Each digest to visit, and whether its index entry declares the platform.
    let mut pending = vec![(digest.clone(), false)];
    let mut other_platforms = Vec::new();
    for _ in 0..DOCUMENTS_MAX {
        let Some((next, has_platform)) = pending.pop() else {
            return Err(invalid(format!(
                "it is made for {}, not for {platform}",
                other_platforms.join(", ")
            )));
        };
        let document = Document::read(&read_blob(archive, "manifest", &next)?);
        match document.map_err(|error| invalid(format!("manifest: {error}")))? {
            Document::Index(index) => {
                for candidate in index.candidates(platform).into_iter().rev() {
                    pending.push((candidate.clone(), index.has_platform(candidate)));
                }
                other_platforms.extend(index.platforms());
            }
            Document::Manifest(manifest) => {
                let config = read_blob(archive, "config", &manifest.config.digest)?;
                // Cross-built images often have the right platform only in the index.
                if !has_platform
                    && let Some(other) =
                        parse_configuration(&config)?.find_platform_mismatch(platform)
                {
                    other_platforms.push(other);
                    continue;
                }
                let layers = manifest
                    .layers
                    .into_iter()
                    .map(|layer| (blob_path(&layer.digest), Some(layer.digest)));
                let image = build_image(archive, &config, layers)?;
                return Ok(VerifiedImage { digest, manifest: next, ..image });
            }
        }
    }
    Err(invalid(format!("no image for {platform} among its first {DOCUMENTS_MAX} manifests")))
}

fn parse_configuration(bytes: &[u8]) -> Result<Configuration, LoadError> {
    Configuration::read(bytes)
        .map_err(|error| invalid(format!("its configuration cannot be read: {error}")))
}

/// Builds an image that is identified by its configuration's digest.
fn build_image(
    archive: &Archive,
    config: &[u8],
    layers: impl ExactSizeIterator<Item = (String, Option<Digest>)>,
) -> Result<VerifiedImage, LoadError> {
    let Configuration { config: defaults, rootfs, .. } = parse_configuration(config)?;
    let count = layers.len();
    let ids = rootfs.diff_ids.len();
    if count != ids || count > LAYERS_MAX {
        return Err(invalid(format!(
            "the image has {count} layers and its configuration lists {ids}; they must match and not exceed {LAYERS_MAX}"
        )));
    }
    let layer = |((path, digest), diff_id)| Layer { path, digest, diff_id };
    let layers: Vec<Layer> = layers.zip(rootfs.diff_ids).map(layer).collect();
    let mut size_bytes = config.len() as u64;
    for layer in &layers {
        size_bytes = size_bytes.saturating_add(archive.file(&layer.path)?.limit());
    }
    let digest = Digest::of(config);
    Ok(VerifiedImage {
        digest: digest.clone(),
        manifest: digest.clone(),
        config: digest,
        size_bytes,
        layers,
        defaults: defaults.unwrap_or_default(),
    })
}

fn read_blob(archive: &Archive, what: &str, digest: &Digest) -> Result<Vec<u8>, LoadError> {
    let bytes = archive.read(&blob_path(digest), CONFIGURATION_BYTES_MAX)?;
    verify(what, digest, &Digest::of(&bytes))?;
    Ok(bytes)
}

fn blob_path(digest: &Digest) -> String {
    format!("blobs/sha256/{}", digest.hex())
}

fn parse<T: DeserializeOwned>(what: &str, bytes: &[u8]) -> Result<T, LoadError> {
    serde_json::from_slice(bytes)
        .map_err(|error| invalid(format!("{what} cannot be read: {error}")))
}

#[cfg(test)]
mod tests {
    use super::super::tests::archive_of;
    use super::*;

    #[test]
    fn search_follows_nested_indexes_and_checks_undeclared_platforms() {
        use serde_json::{Value, json};
        let mut builder = tar::Builder::new(tempfile::tempfile().unwrap());
        let mut put = |document: Value| {
            let text = document.to_string();
            let (digest, mut header) = (Digest::of(text.as_bytes()), tar::Header::new_gnu());
            header.set_size(text.len() as u64);
            builder.append_data(&mut header, blob_path(&digest), text.as_bytes()).unwrap();
            json!({"digest": digest, "size": text.len()})
        };
        let manifests = ["s390x", "amd64"].map(|architecture| {
            let config = put(json!({"os": "linux", "architecture": architecture}));
            put(json!({"config": config}))
        });
        let inner = put(json!({"manifests": manifests}));
        let outer = put(json!({"manifests": [inner]}));
        let archive = Archive::open(builder.into_inner().unwrap()).unwrap();
        let find = |architecture: &str| {
            let platform = Platform { architecture: architecture.into(), ..Platform::host() };
            let verified =
                search(&archive, outer["digest"].as_str().unwrap().parse().unwrap(), &platform);
            verified.map(|verified| json!(verified.manifest)).map_err(|error| error.to_string())
        };
        assert_eq!(find("amd64").unwrap(), manifests[1]["digest"]);
        assert_eq!(
            find("arm64").unwrap_err(),
            "it is made for linux/s390x, linux/amd64, not for linux/arm64"
        );
    }

    #[test]
    fn too_many_layers_are_rejected_before_names_are_expanded() {
        let with = |count: usize| {
            let layers = vec![""; count];
            let list = serde_json::json!([{"Config": "c", "RepoTags": ["a:1"], "Layers": layers}]);
            list_docker_manifest(&archive_of("manifest.json", list.to_string().as_bytes()))
        };
        assert!(with(LAYERS_MAX).is_ok());
        assert!(
            matches!(with(LAYERS_MAX + 1), Err(LoadError::Invalid(why)) if why.contains("layers"))
        );
    }
}

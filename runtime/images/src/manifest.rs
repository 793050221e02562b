//! OCI image index, manifest and configuration. Parsing is lenient, because the Docker and OCI formats differ in
//! details. Only the needed fields are read and validated.

mod configuration;

use std::fmt;

use serde::Deserialize;

use crate::config::Platform;
use crate::reference::Digest;

pub(crate) use configuration::Configuration;
pub use configuration::{HealthCheck, ImageDefaults};

/// The maximum number of indexes and manifests that are read to find one image. Nested indexes could otherwise multiply
/// the work without bound.
pub(crate) const DOCUMENTS_MAX: usize = 32;

/// The `Accept` header of manifest requests.
pub(crate) const ACCEPT: &str = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
     application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json";

/// The document that a reference resolves to.
#[derive(Debug)]
pub(crate) enum Document {
    Index(Index),
    Manifest(Manifest),
}

/// An image index, with one manifest per platform.
#[derive(Debug, Deserialize)]
pub(crate) struct Index {
    manifests: Vec<IndexEntry>,
}

#[derive(Debug, Deserialize)]
struct IndexEntry {
    /// The entry's digest. `None` for an unsupported algorithm, which must not make the other entries unusable.
    #[serde(deserialize_with = "supported_digest")]
    digest: Option<Digest>,
    #[serde(default, deserialize_with = "null_is_empty")]
    platform: ImagePlatform,
    #[serde(rename = "mediaType", default, deserialize_with = "null_is_empty")]
    media_type: String,
    #[serde(rename = "artifactType", default, deserialize_with = "null_is_empty")]
    artifact_type: String,
}

/// The platform that an image declares. An empty field matches every machine.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ImagePlatform {
    #[serde(deserialize_with = "null_is_empty")]
    os: String,
    #[serde(deserialize_with = "null_is_empty")]
    architecture: String,
    #[serde(deserialize_with = "null_is_empty")]
    variant: String,
}

/// The manifest of an image for one platform.
#[derive(Debug, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) config: Descriptor,
    #[serde(default, deserialize_with = "null_is_empty")]
    pub(crate) layers: Vec<Descriptor>,
}

/// An OCI content descriptor.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Descriptor {
    pub(crate) digest: Digest,
    pub(crate) size: u64,
}

fn supported_digest<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Digest>, D::Error> {
    Ok(String::deserialize(deserializer)?.parse().ok())
}

/// Deserializes `null` as an empty list, because that is how Go writes one.
fn null_is_empty<'de, T, D>(deserializer: D) -> Result<T, D::Error>
where
    T: Default + Deserialize<'de>,
    D: serde::Deserializer<'de>,
{
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// The reason why a document is neither an index nor a manifest.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DocumentError {
    #[error("it is no manifest: {0}")]
    NotManifest(#[source] serde_json::Error),
    #[error("it cannot be read: {0}")]
    InvalidField(#[source] serde_json::Error),
    #[error("the document is both an index and a manifest")]
    Ambiguous,
    #[error("the document lists neither manifests nor layers")]
    Empty,
    #[error("its schema version is {0}, only 2 is understood")]
    SchemaVersion(u32),
}

impl Document {
    /// Parses a document by its content, ignoring the registry's media type.
    pub(crate) fn read(bytes: &[u8]) -> Result<Self, DocumentError> {
        #[derive(Deserialize)]
        struct RawDocument {
            #[serde(rename = "schemaVersion")]
            schema: Option<u32>,
            config: Option<serde::de::IgnoredAny>,
            manifests: Option<serde::de::IgnoredAny>,
            layers: Option<serde::de::IgnoredAny>,
        }
        let shape: RawDocument =
            serde_json::from_slice(bytes).map_err(DocumentError::NotManifest)?;
        if let Some(version) = shape.schema.filter(|version| *version != 2) {
            return Err(DocumentError::SchemaVersion(version));
        }
        let is_index = shape.manifests.is_some();
        // The manifest of an image without layers may omit the list.
        let is_manifest = shape.layers.is_some() || (shape.config.is_some() && !is_index);
        match (is_index, is_manifest) {
            (true, false) => {
                serde_json::from_slice(bytes).map(Self::Index).map_err(DocumentError::InvalidField)
            }
            (false, true) => serde_json::from_slice(bytes)
                .map(Self::Manifest)
                .map_err(DocumentError::InvalidField),
            // Tools could interpret an ambiguous document differently from its signer.
            (true, true) => Err(DocumentError::Ambiguous),
            (false, false) => Err(DocumentError::Empty),
        }
    }
}

impl Index {
    /// The entries that may lead to an image for `platform`, best first: the exact variant, other variants from the
    /// lowest, then entries without a platform. Each may be another index.
    pub(crate) fn candidates(&self, platform: &Platform) -> Vec<&Digest> {
        let fits = |entry: &&IndexEntry| entry.is_image() && entry.platform.matches(platform);
        let mut entries: Vec<_> = self.manifests.iter().filter(fits).collect();
        let variant = platform.variant.as_deref().unwrap_or_default();
        entries.sort_by_key(|&IndexEntry { platform, .. }| {
            (platform.architecture.is_empty(), platform.variant != variant, &platform.variant)
        });
        entries.into_iter().filter_map(|entry| entry.digest.as_ref()).take(DOCUMENTS_MAX).collect()
    }

    /// Whether the index entry with this digest declares its platform. If not, the platform is known only from the
    /// image's configuration.
    pub(crate) fn has_platform(&self, digest: &Digest) -> bool {
        let mut entries =
            self.manifests.iter().filter(|entry| entry.digest.as_ref() == Some(digest));
        entries.any(|entry| !entry.platform.architecture.is_empty())
    }

    /// The platforms that the entries declare.
    pub(crate) fn platforms(&self) -> Vec<String> {
        self.manifests
            .iter()
            .map(|entry| &entry.platform)
            .filter(|platform| platform.os != "unknown" && !platform.architecture.is_empty())
            .map(ToString::to_string)
            .collect()
    }
}

impl IndexEntry {
    /// Whether this entry is an image. An index may also list signatures, SBOMs and build caches, which have no
    /// platform.
    fn is_image(&self) -> bool {
        let artifact = &self.artifact_type;
        !self.platform.architecture.is_empty()
            || (ACCEPT.contains(&self.media_type)
                && (artifact.is_empty() || artifact.contains(".image.")))
    }
}

impl ImagePlatform {
    fn matches(&self, platform: &Platform) -> bool {
        let architecture = self.architecture.to_ascii_lowercase();
        let architecture = match architecture.as_str() {
            "x86_64" | "x86-64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        };
        (self.os.is_empty() || self.os.eq_ignore_ascii_case(&platform.os))
            && (architecture.is_empty() || architecture == platform.architecture)
    }
}

impl fmt::Display for ImagePlatform {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.os, self.architecture)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(letter: char) -> String {
        format!("sha256:{}", letter.to_string().repeat(64))
    }

    fn index(entries: &[(&str, &str, Option<&str>, char)]) -> Index {
        let manifests: Vec<_> = entries
            .iter()
            .map(|(os, architecture, variant, letter)| {
                let platform = serde_json::json!({ "os": os, "architecture": architecture, "variant": variant });
                serde_json::json!({ "digest": digest(*letter), "size": 1, "platform": platform })
            })
            .collect();
        let bytes =
            serde_json::to_vec(&serde_json::json!({ "schemaVersion": 2, "manifests": manifests }))
                .unwrap();
        let Document::Index(index) = Document::read(&bytes).unwrap() else { panic!() };
        index
    }

    #[test]
    fn platform_selects_os_architecture_and_the_nearest_variant() {
        let index = index(&[
            ("linux", "arm64", Some("v8"), 'a'),
            ("windows", "amd64", None, 'b'),
            ("linux", "amd64", Some("v3"), 'c'),
            ("linux", "amd64", None, 'd'),
        ]);
        let platform = |architecture: &str| Platform {
            os: "linux".into(),
            architecture: architecture.into(),
            variant: None,
        };
        assert_eq!(index.candidates(&platform("amd64"))[0].as_str(), digest('d'));
        assert_eq!(index.candidates(&platform("arm64"))[0].as_str(), digest('a'));
        assert_eq!(index.candidates(&platform("riscv64")).first(), None);
        assert_eq!(
            index.platforms(),
            ["linux/arm64", "windows/amd64", "linux/amd64", "linux/amd64"]
        );
    }

    #[test]
    fn candidates_skip_artifacts_and_rank_entries_without_a_platform_last() {
        let index = serde_json::json!({"manifests": [
            {"digest": digest('0'), "artifactType": "application/spdx+json"},
            {"digest": digest('1'), "mediaType": "application/vnd.buildkit.cacheconfig.v0"},
            {"digest": digest('2'), "platform": {"os": "unknown", "architecture": "unknown"}},
            {"digest": "sha512:00"},
            {"digest": digest('c'), "mediaType": "application/vnd.oci.image.index.v1+json"},
            {"digest": digest('d'), "platform": {}},
            {"digest": digest('b'), "platform": {"os": "linux", "architecture": "amd64", "variant": "v3"}},
            {"digest": digest('a'), "platform": {"os": "Linux", "architecture": "x86_64", "variant": "v1"}},
        ]});
        let Ok(Document::Index(index)) = Document::read(index.to_string().as_bytes()) else {
            panic!()
        };
        let amd64 = Platform { architecture: "amd64".into(), ..Platform::host() };
        let found: Vec<_> = index.candidates(&amd64).into_iter().map(Digest::as_str).collect();
        assert_eq!(found, ['a', 'b', 'c', 'd'].map(digest));
    }

    #[test]
    fn manifest_may_have_no_layers() {
        let config = serde_json::json!({"digest": digest('a'), "size": 2});
        for layers in ["", r#","layers":null"#, r#","layers":[]"#] {
            let text = format!(r#"{{"schemaVersion":2,"config":{config}{layers}}}"#);
            let document = Document::read(text.as_bytes());
            assert!(
                matches!(document, Ok(Document::Manifest(it)) if it.layers.is_empty()),
                "{text}"
            );
        }
    }

    #[test]
    fn ambiguous_and_unsupported_documents_are_rejected() {
        for (text, reason) in [
            (r#"{"schemaVersion":2,"manifests":[],"layers":[]}"#, "both"),
            (r#"{"schemaVersion":1,"fsLayers":[]}"#, "schema version is 1"),
            (r#"{"schemaVersion":2}"#, "neither"),
            ("<html>", "no manifest"),
            (
                r#"{"schemaVersion":2,"layers":[{"digest":"sha256:../../etc","size":1}],"config":{}}"#,
                "cannot be read",
            ),
        ] {
            let error = Document::read(text.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }

    #[test]
    fn docker_configuration_parses() {
        let text = r#"{"architecture":"amd64","config":{"Entrypoint":null,"Cmd":["sh"],"Env":["A=b"],"User":"","WorkingDir":"",
            "Volumes":{"/data":{}},"ExposedPorts":{"6379/tcp":{}},"StopSignal":"SIGINT","OnBuild":null},"rootfs":{"type":"layers","diff_ids":[]}}"#;
        let configuration = Configuration::read(text.as_bytes()).unwrap();
        let defaults = configuration.config.unwrap();
        assert_eq!((defaults.entrypoint.len(), defaults.cmd.len()), (0, 1));
        assert_eq!(defaults.stop_signal, "SIGINT");
        assert!(
            defaults.volumes.contains_key("/data")
                && defaults.exposed_ports.contains_key("6379/tcp")
        );
    }
}

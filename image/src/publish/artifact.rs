//! OCI artifact export: packs the OS images into one image layout archive (image-spec 1.1) for pushing to a registry.
//!
//! Each artifact has one layer, the unmodified unified kernel image, so machines can fetch the blob by the image's
//! digest.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::git_history::Commit;
use super::{OsImage, formats};
use crate::bytes::sha256_hex;

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
/// Not a container config media type, so that tools neither run the artifact nor compress its layer.
const ARTIFACT: &str = "application/vnd.podium.os.v1+json";
const LAYER: &str = "application/vnd.podium.os.layer.v1.efi";

/// Writes the UKIs as OCI artifacts, one tag for each, into an archived OCI image layout at `out`.
pub(super) fn write(
    images: &[OsImage<'_>],
    version: &str,
    commit: &Commit,
    out: &Path,
) -> anyhow::Result<()> {
    let layout = tempfile::tempdir()?;
    let blobs = layout.path().join("blobs/sha256");
    fs::create_dir_all(&blobs)?;
    let write_blob = |media_type: &str, bytes: &[u8]| -> anyhow::Result<Value> {
        let digits = sha256_hex(bytes);
        fs::write(blobs.join(&digits), bytes)?;
        Ok(
            json!({"mediaType": media_type, "digest": format!("sha256:{digits}"), "size": bytes.len()}),
        )
    };
    let mut manifests = Vec::new();
    for image in images {
        let mut layer = write_blob(LAYER, &image.uki)?;
        layer["annotations"] = json!({"org.opencontainers.image.title": image.name(".efi")});
        let config = json!({"architecture": image.architecture, "version": version}).to_string();
        let manifest = json!({
            "schemaVersion": 2, "mediaType": MANIFEST, "artifactType": ARTIFACT,
            "config": write_blob(ARTIFACT, config.as_bytes())?, "layers": [layer],
            "annotations": labels(image, version, commit),
        });
        let mut entry = write_blob(MANIFEST, manifest.to_string().as_bytes())?;
        entry["annotations"] = json!({"org.opencontainers.image.ref.name": image.tag});
        manifests.push(entry);
    }
    let index = json!({"schemaVersion": 2, "manifests": manifests});
    fs::write(layout.path().join("index.json"), index.to_string())?;
    fs::write(layout.path().join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#)?;
    formats::pack(layout.path(), out)
}

fn labels(image: &OsImage<'_>, version: &str, commit: &Commit) -> Value {
    json!({
        "org.opencontainers.image.title": "Podium",
        "org.opencontainers.image.description": "An operating system whose only job is to be a cluster",
        "org.opencontainers.image.version": version,
        "org.opencontainers.image.revision": commit.revision,
        "org.opencontainers.image.created": commit.time,
        "org.opencontainers.image.source": env!("CARGO_PKG_REPOSITORY"),
        "org.opencontainers.image.licenses": env!("CARGO_PKG_LICENSE"),
        "dev.podium.signature": image.signature,
    })
}

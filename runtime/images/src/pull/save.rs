//! Pulls an image into an OCI layout archive, as `crane pull` does. Needs no image store and no privileges.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures::{TryStreamExt as _, stream};
use serde_json::{Value, json};

use super::remote::RemoteRepository;
use super::{PullError, blocking};
use crate::config::{Config, Credential, Platform};
use crate::reference::{Digest, Reference};
use crate::store::StoreError;

/// Writes one platform of an image to `archive`, named `reference`, and returns the reference's digest.
///
/// The credentials are tried in order. A registry on loopback may use plain HTTP, as with Docker. Partial downloads are
/// left next to `archive` on failure. Signatures are not checked.
///
/// # Errors
/// The pull failed, or the archive cannot be written.
pub async fn save(
    config: &Config,
    reference: &Reference,
    platform: &Platform,
    mut credentials: &[Credential],
    archive: &Path,
) -> Result<Digest, PullError> {
    loop {
        let result = save_with(config, reference, credentials.first(), platform, archive).await;
        match result.as_ref().err().and_then(PullError::last_registry_error) {
            Some(error) if error.depends_on_credentials() && credentials.len() > 1 => {
                credentials = &credentials[1..];
            }
            Some(_) | None => return result,
        }
    }
}

/// Downloads the image with one credential and writes it to `archive`. Returns the reference's digest.
async fn save_with(
    config: &Config,
    reference: &Reference,
    credential: Option<&Credential>,
    platform: &Platform,
    archive: &Path,
) -> Result<Digest, PullError> {
    let (remote, root) =
        RemoteRepository::open(config, reference, credential, &|_, _| false).await?;
    let resolved = remote.resolve(&root, platform).await?;
    let layers: BTreeMap<_, _> = (resolved.manifest.layers.iter())
        .map(|layer| (archive.with_file_name(layer.digest.hex()), layer))
        .collect();
    stream::iter(layers.iter().map(Ok))
        .try_for_each_concurrent(config.parallel_layers.max(1), |(path, layer)| {
            remote.download(layer, path)
        })
        .await?;
    let name = remote.reference.clone();
    let target = archive.to_owned();
    let layers: Vec<PathBuf> = layers.into_keys().collect();
    let written = blocking(move || write_archive(&target, &name, &resolved.documents, &layers));
    written.await.map_err(|source| PullError::Disk {
        reference: remote.reference.to_string(),
        source: StoreError::from_io("write the archive", archive)(source),
    })?;
    Ok(root.digest)
}

/// Writes the image archive. `documents` starts with the top-level manifest or index. The layer files are named by
/// digest, and are deleted once they are in the archive.
fn write_archive(
    target: &Path,
    name: &Reference,
    documents: &[Bytes],
    layers: &[PathBuf],
) -> io::Result<()> {
    let mut tar = tar::Builder::new(File::create(target)?);
    let blobs = Path::new("blobs/sha256");
    let mut append = |path: &Path, size: u64, content: &mut dyn io::Read| {
        let mut header = tar::Header::new_gnu();
        header.set_size(size);
        header.set_mode(0o644);
        tar.append_data(&mut header, path, content)
    };
    let roots = Vec::from_iter(documents.first().map(|root| descriptor(root, name)));
    let mut files: BTreeMap<PathBuf, Bytes> = BTreeMap::from([
        ("oci-layout".into(), json!({"imageLayoutVersion": "1.0.0"}).to_string().into()),
        ("index.json".into(), json!({"schemaVersion": 2, "manifests": roots}).to_string().into()),
    ]);
    files.extend(
        documents.iter().map(|document| (blobs.join(Digest::of(document).hex()), document.clone())),
    );
    for (path, content) in files {
        append(&path, content.len() as u64, &mut &content[..])?;
    }
    for layer in layers {
        let path = blobs.join(layer.file_name().unwrap_or_default());
        append(&path, layer.metadata()?.len(), &mut File::open(layer)?)?;
        std::fs::remove_file(layer)?;
    }
    tar.finish()
}

fn descriptor(root: &[u8], name: &Reference) -> Value {
    // The pull has already parsed this document.
    let document: Value = serde_json::from_slice(root).unwrap_or_default();
    let kind = if document["manifests"].is_array() { "index" } else { "manifest" };
    let implied = format!("application/vnd.oci.image.{kind}.v1+json");
    json!({
        "mediaType": document["mediaType"].as_str().unwrap_or(&implied),
        "digest": Digest::of(root),
        "size": root.len(),
        "annotations": {"io.containerd.image.name": name},
    })
}

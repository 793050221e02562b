//! The `machines/<name>/containerimages` subresource: imports container images from an uploaded archive.

use podium_api::Status;
use podium_api::machines::{ImageArchive, ImageBody, LoadedImage};
use podium_images::{ArchiveUpload, ContainerImage, Images, LoadError, Platform, Reference};
use podium_tasks::spawn_blocking;
use serde_json::{Value, json};

pub(super) async fn load(
    images: &Images,
    archive: ImageArchive,
    body: ImageBody,
) -> Result<Vec<LoadedImage>, Status> {
    let name = archive.name.as_deref().map(parse).transpose()?;
    let upload = ArchiveUpload { bytes: archive.bytes, name, platform: Platform::host() };
    let loaded = images.load(upload, body).await.map_err(|error| match error {
        LoadError::Disk(error) => Status::internal(format!("{:#}", anyhow::Error::from(error))),
        // Truncate the message: it may quote the archive and must fit in a frame.
        error => Status::bad_request(format!("{:.1000}", error.to_string())),
    })?;
    let loaded: Vec<LoadedImage> = loaded.iter().map(to_api_image).collect();
    for image in &loaded {
        tracing::info!(name = image.name, digest = image.digest, "image loaded");
    }
    Ok(loaded)
}

pub(super) async fn show(images: Images) -> Result<Value, Status> {
    let loaded = spawn_blocking(move || images.loaded()).await.map_err(Status::internal)?;
    let loaded: Vec<LoadedImage> =
        loaded.map_err(Status::internal)?.iter().map(to_api_image).collect();
    Ok(json!({"images": loaded}))
}

pub(super) async fn unload(images: Images, name: &str) -> Result<Value, Status> {
    let name = parse(name)?;
    let was = spawn_blocking(move || images.unload(&name)).await.map_err(Status::internal)?;
    Ok(json!({"wasLoaded": was.map_err(Status::internal)?}))
}

fn parse(name: &str) -> Result<Reference, Status> {
    name.parse::<Reference>().map_err(|error| Status::bad_request(error.to_string()))
}

fn to_api_image(image: &ContainerImage) -> LoadedImage {
    let (name, digest) = (image.reference.to_string(), image.digest.to_string());
    LoadedImage { name, digest, bytes: image.size_bytes }
}

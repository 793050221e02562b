//! The image that every machine has: one layer with a copy of `shim`, which can [stream files](program).

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use podium_agent::{ImageError, PulledImage};
use podium_images::Digest;
use podium_volume_files::program;
use tokio::sync::OnceCell;

pub struct BuiltInImage {
    executable: PathBuf,
    layer: PathBuf,
    digest: OnceCell<Digest>,
}

impl BuiltInImage {
    /// The directory `layer` is written when a pod first needs the image.
    #[must_use]
    pub fn new(executable: PathBuf, layer: PathBuf) -> Self {
        Self { executable, layer, digest: OnceCell::new() }
    }

    pub(crate) fn is_named_by(reference: &str) -> bool {
        reference.split([':', '@']).next() == Some(program::IMAGE)
    }

    pub(crate) async fn get(&self) -> Result<PulledImage, ImageError> {
        let digest = self.digest.get_or_try_init(|| async {
            let (executable, layer) = (self.executable.clone(), self.layer.clone());
            let written = podium_tasks::spawn_blocking(move || write_layer(&executable, &layer));
            written.await.map_err(io::Error::other)?
        });
        let digest = digest.await.map_err(|error: io::Error| {
            ImageError::Failed(format!("cannot write {}: {error}", self.layer.display()))
        })?;
        Ok(PulledImage {
            reference: format!("{}:latest", program::IMAGE),
            digest: digest.to_string(),
            layers: vec![self.layer.clone()],
            ..PulledImage::default()
        })
    }
}

/// Leaves a current copy alone, because a container from before a restart of `node` may use it.
fn write_layer(executable: &Path, layer: &Path) -> io::Result<Digest> {
    let contents = fs::read(executable)?;
    let copy = layer.join(program::EXECUTABLE);
    fs::create_dir_all(layer)?;
    if !fs::read(&copy).is_ok_and(|present| present == contents) {
        fs::write(&copy, &contents)?;
    }
    for path in [layer, &copy] {
        fs::set_permissions(path, fs::Permissions::from_mode(0o755))?;
    }
    Ok(Digest::of(&contents))
}

//! An image on its way: in memory, until all of it is there and has passed every check.

use std::fs::{self, File};
use std::io::{self, Seek as _};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use podium_init::os_image::{HEAD_BYTES, Manifest, OsVersion};
use podium_types::{OsImage, OsRefusal};
use tokio::io::{AsyncWriteExt as _, BufWriter};
use tokio::time::timeout;

use super::inspect::{ImageInfo, examine};
use super::preflight::{self, PreflightInputs, refusal};

/// A sender that says nothing for so long has gone.
const PATIENCE: Duration = Duration::from_secs(60);
/// Pieces of the network's size would each be a trip to another thread.
const BUFFER_BYTES: usize = 256 * 1024;

/// The file as it comes.
pub type Body = BoxStream<'static, io::Result<Bytes>>;

/// What is to come.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExpectedImage<'a> {
    pub(crate) image: &'a OsImage,
    /// The version, if one was asked for.
    pub(crate) version: Option<&'a str>,
    /// How long it is, if that is known.
    pub(crate) bytes: Option<u64>,
}

/// Why there is no image. The boot partition is as it was.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ReceiveError {
    Refused(Vec<OsRefusal>),
    /// It did not come; another try may help.
    Broken(String),
}

impl From<OsRefusal> for ReceiveError {
    fn from(refusal: OsRefusal) -> Self {
        Self::Refused(vec![refusal])
    }
}

fn broken(error: impl std::fmt::Display) -> ReceiveError {
    ReceiveError::Broken(format!("the image did not come: {error}"))
}

/// Takes an image into a file without a name in `folder`, which is in memory.
pub(crate) async fn receive(
    expected: ExpectedImage<'_>,
    mut body: Body,
    machine: &PreflightInputs,
    folder: &Path,
) -> Result<(OsVersion, File), ReceiveError> {
    let mut head = Vec::new();
    while head.len() < HEAD_BYTES
        && let Some(piece) = next(&mut body).await?
    {
        head.extend_from_slice(&piece);
    }
    let ExpectedImage { image, version, bytes } = expected;
    let manifest = Manifest::read(&head).map_err(|error| {
        refusal("image", error.to_string(), "take the file podium-<version>.efi of a release")
    })?;
    let refusals = preflight::of_image(&manifest, version, bytes, machine);
    if !refusals.is_empty() {
        return Err(ReceiveError::Refused(refusals));
    }
    let file = keep(head, body, machine, folder).await?;
    let (ImageInfo { digest, damage, .. }, file) = examined(file).await.map_err(broken)?;
    if digest != image.digest {
        let found = format!("the image is {digest}, and {} was asked for", image.digest);
        return Err(refusal("digest", found, "get it again, or name its own digest").into());
    }
    match damage {
        Some(damage) => Err(refusal("image", damage, "build or get the image again").into()),
        None => Ok((manifest.version, file)),
    }
}

/// The next piece; none at the end.
async fn next(body: &mut Body) -> Result<Option<Bytes>, ReceiveError> {
    match timeout(PATIENCE, body.next()).await {
        Ok(piece) => piece.transpose().map_err(broken),
        Err(_) => Err(broken(format!("nothing came for {} s", PATIENCE.as_secs()))),
    }
}

/// Writes what has come and what comes, as long as there is room.
async fn keep(
    head: Vec<u8>,
    mut body: Body,
    machine: &PreflightInputs,
    folder: &Path,
) -> Result<File, ReceiveError> {
    let no_memory = |error: io::Error| {
        let found = format!("it cannot be kept in memory: {error}");
        ReceiveError::from(refusal("room", found, "let the machine run fewer pods meanwhile"))
    };
    let file = without_name(folder).map_err(no_memory)?;
    let mut file = BufWriter::with_capacity(BUFFER_BYTES, tokio::fs::File::from_std(file));
    let (mut piece, mut length) = (Bytes::from(head), 0_u64);
    loop {
        length = length.saturating_add(piece.len() as u64);
        if let Some(refusal) = preflight::room(length, machine) {
            return Err(refusal.into());
        }
        file.write_all(&piece).await.map_err(no_memory)?;
        match next(&mut body).await? {
            Some(next) => piece = next,
            None => break,
        }
    }
    file.flush().await.map_err(no_memory)?;
    Ok(file.into_inner().into_std().await)
}

/// A program that ends takes it along.
fn without_name(folder: &Path) -> io::Result<File> {
    fs::create_dir_all(folder)?;
    let path = folder.join("image");
    let file = File::options().read(true).write(true).create(true).truncate(true).open(&path)?;
    fs::remove_file(path)?;
    Ok(file)
}

async fn examined(mut file: File) -> io::Result<(ImageInfo, File)> {
    let examined = tokio::task::spawn_blocking(move || {
        file.rewind()?;
        let examined = examine(&file)?;
        file.rewind()?;
        Ok((examined, file))
    });
    examined.await?
}

#[cfg(test)]
mod tests;

//! OS image receiver. It buffers the image in memory until it is complete and has passed every check.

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

/// Maximum time that the sender may send nothing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Write buffer size, which avoids one thread handoff per network chunk.
const BUFFER_BYTES: usize = 256 * 1024;

/// The incoming image stream.
pub type Body = BoxStream<'static, io::Result<Bytes>>;

/// The expected image.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExpectedImage<'a> {
    pub(crate) image: &'a OsImage,
    /// The requested version, if any.
    pub(crate) version: Option<&'a str>,
    /// The size in bytes, if known.
    pub(crate) bytes: Option<u64>,
    pub(crate) accepted_losses: &'a [String],
}

/// The reason why an image was not accepted. The boot partition is unchanged.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ReceiveError {
    Refused(Vec<OsRefusal>),
    /// The transfer failed and may succeed on retry.
    Broken(String),
}

impl From<OsRefusal> for ReceiveError {
    fn from(refusal: OsRefusal) -> Self {
        Self::Refused(vec![refusal])
    }
}

fn to_transfer_error(error: impl std::fmt::Display) -> ReceiveError {
    ReceiveError::Broken(format!("cannot receive the image: {error}"))
}

/// Receives an image into an unlinked file in `directory`, an in-memory directory.
pub(crate) async fn receive(
    expected: ExpectedImage<'_>,
    mut body: Body,
    machine: &PreflightInputs,
    directory: &Path,
) -> Result<(OsVersion, File), ReceiveError> {
    let mut head = Vec::new();
    while head.len() < HEAD_BYTES
        && let Some(piece) = read_chunk(&mut body).await?
    {
        head.extend_from_slice(&piece);
    }
    let ExpectedImage { image, version, bytes, accepted_losses } = expected;
    let manifest = Manifest::read(&head).map_err(|error| {
        refusal("image", error.to_string(), "use the file podium-<version>.efi of a release")
    })?;
    let refusals = preflight::check_manifest(&manifest, version, bytes, machine);
    if !refusals.is_empty() {
        return Err(ReceiveError::Refused(refusals));
    }
    if let Some(refusal) = preflight::check_losses(&manifest, image, accepted_losses, machine) {
        return Err(refusal.into());
    }
    let file = buffer_image(head, body, machine, directory).await?;
    let (ImageInfo { digest, damage, .. }, file) =
        inspect_file(file).await.map_err(to_transfer_error)?;
    if digest != image.digest {
        let finding = format!("the image is {digest}, and {} was asked for", image.digest);
        return Err(refusal(
            "digest",
            finding,
            "download the image again, or specify its actual digest",
        )
        .into());
    }
    match damage {
        Some(damage) => Err(refusal("image", damage, "build or get the image again").into()),
        None => Ok((manifest.version, file)),
    }
}

/// Returns the next chunk, or `None` at the end.
async fn read_chunk(body: &mut Body) -> Result<Option<Bytes>, ReceiveError> {
    match timeout(IDLE_TIMEOUT, body.next()).await {
        Ok(piece) => piece.transpose().map_err(to_transfer_error),
        Err(_) => {
            Err(to_transfer_error(format!("no data received for {} s", IDLE_TIMEOUT.as_secs())))
        }
    }
}

/// Writes the header and the remaining stream to a file, within the space limits.
async fn buffer_image(
    head: Vec<u8>,
    mut body: Body,
    machine: &PreflightInputs,
    directory: &Path,
) -> Result<File, ReceiveError> {
    let file = unlinked_file(directory).map_err(no_memory)?;
    let mut file = BufWriter::with_capacity(BUFFER_BYTES, tokio::fs::File::from_std(file));
    let mut piece = Bytes::from(head);
    let mut length = 0_u64;
    loop {
        length = length.saturating_add(piece.len() as u64);
        if let Some(refusal) = preflight::check_space(length, machine) {
            return Err(refusal.into());
        }
        file.write_all(&piece).await.map_err(no_memory)?;
        match read_chunk(&mut body).await? {
            Some(next) => piece = next,
            None => break,
        }
    }
    file.flush().await.map_err(no_memory)?;
    Ok(file.into_inner().into_std().await)
}

fn no_memory(error: io::Error) -> OsRefusal {
    let finding = format!("cannot buffer the image in memory: {error}");
    refusal("room", finding, "run fewer pods on the machine during the upgrade")
}

/// Creates an unlinked file, which is freed when the process exits.
fn unlinked_file(directory: &Path) -> io::Result<File> {
    fs::create_dir_all(directory)?;
    let path = directory.join("image");
    let file = File::options().read(true).write(true).create(true).truncate(true).open(&path)?;
    fs::remove_file(path)?;
    Ok(file)
}

async fn inspect_file(mut file: File) -> io::Result<(ImageInfo, File)> {
    let examined = podium_tasks::spawn_blocking(move || {
        file.rewind()?;
        let examined = examine(&file)?;
        file.rewind()?;
        Ok((examined, file))
    });
    examined.await?
}

#[cfg(test)]
mod tests;

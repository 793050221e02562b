//! Generation and storage of secrets for CLI commands.

use std::fs::Permissions;
use std::io::Write as _;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use anyhow::Context as _;

/// Returns 256 random bits.
pub(crate) fn random() -> anyhow::Result<[u8; 32]> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes)?;
    Ok(bytes)
}

/// Creates and syncs a file with mode 0600. Fails if the file exists.
pub(crate) fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    let file = std::fs::File::options().write(true).create_new(true).mode(0o600).open(path);
    let written =
        file.and_then(|mut file| file.write_all(text.as_bytes()).and_then(|()| file.sync_all()));
    written.with_context(|| path.display().to_string())
}

/// Creates or replaces a file that no other user can read at any time. `write` creates it at a temporary path.
pub(crate) fn replace(
    path: &Path,
    write: impl FnOnce(&Path) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    if path.exists() && !path.is_file() {
        // A device, such as a USB drive.
        return write(path);
    }
    let parent = path.parent().unwrap_or(Path::new("."));
    let private = tempfile::Builder::new()
        .permissions(Permissions::from_mode(0o700))
        .tempdir_in(parent)
        .with_context(|| path.display().to_string())?;
    let temporary = private.path().join(path.file_name().context("the output has no file name")?);
    write(&temporary)?;
    std::fs::set_permissions(&temporary, Permissions::from_mode(0o600))?;
    std::fs::rename(&temporary, path).with_context(|| path.display().to_string())
}

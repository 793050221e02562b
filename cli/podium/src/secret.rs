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

/// Fails if an output file exists, and is a private key, a kubeconfig, a machine config, a join token or a backup key.
pub(crate) fn refuse_overwrite(path: &Path) -> anyhow::Result<()> {
    const CREDENTIAL_BYTES_MAX: u64 = 1 << 20;
    if path
        .metadata()
        .is_ok_and(|metadata| metadata.is_file() && metadata.len() <= CREDENTIAL_BYTES_MAX)
        && let Ok(text) = std::fs::read_to_string(path)
    {
        let has_key = text.contains("PRIVATE KEY")
            || text.contains("client-key")
            || text.contains("adminKey")
            || path.ends_with("token")
            || podium_backup::Key::parse(text.as_bytes()).is_ok();
        anyhow::ensure!(
            !has_key,
            "{} has a key, so it is not overwritten: choose another file",
            path.display()
        );
    }
    Ok(())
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

#[cfg(test)]
mod tests {
    #[test]
    fn only_credentials_are_protected() {
        let directory = tempfile::tempdir().unwrap();
        for (name, text, is_protected) in [
            ("a.key", "-----BEGIN PRIVATE KEY-----", true),
            ("machine.yaml", "cluster: {adminKey: a}", true),
            ("token", "a", true),
            ("a.pcap", "packets", false),
        ] {
            let path = directory.path().join(name);
            std::fs::write(&path, text).unwrap();
            assert_eq!(super::refuse_overwrite(&path).is_err(), is_protected, "{name}");
        }
    }
}

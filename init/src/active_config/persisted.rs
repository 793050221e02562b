//! Machine config storage on the STATE partition. The files contain the cluster token and are readable only by root.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

const FOLDER: &str = "/var/lib/podium/machine";
/// The config that becomes active at boot, unless an external source supplies a new one.
const CONFIG: &str = "config.yaml";
/// The last config seen from an external source, used to detect changes.
const OFFERED: &str = "offered.yaml";
/// Digest of the config in try mode.
const ATTEMPT: &str = "attempt";

/// Directory of the persisted config files.
#[derive(Debug)]
pub(super) struct PersistedConfig(pub(super) PathBuf);

impl Default for PersistedConfig {
    fn default() -> Self {
        Self(FOLDER.into())
    }
}

impl PersistedConfig {
    pub(super) fn config(&self) -> Option<String> {
        self.read(CONFIG)
    }

    pub(super) fn save(&self, text: &str) -> io::Result<()> {
        self.write(CONFIG, text)
    }

    pub(super) fn is_last_external(&self, text: &str) -> bool {
        self.read(OFFERED).is_some_and(|offered| offered == text)
    }

    /// Saves an external config, and the text that its source offers. After a power loss between the two writes, that
    /// text is treated as new again.
    pub(super) fn save_external(&self, text: &str, offered: &str) -> io::Result<()> {
        self.save(text)?;
        self.write(OFFERED, offered)
    }

    pub(super) fn note_attempt(&self, digest: &str) -> io::Result<()> {
        self.write(ATTEMPT, digest)
    }

    pub(super) fn take_attempt(&self) -> Option<String> {
        let digest = self.read(ATTEMPT)?;
        let _ = fs::remove_file(self.0.join(ATTEMPT));
        Some(digest)
    }

    /// Treats an unreadable file as empty, so that the config counts as invalid rather than missing.
    fn read(&self, name: &str) -> Option<String> {
        match fs::read_to_string(self.0.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            read => Some(read.unwrap_or_default()),
        }
    }

    /// Writes a file atomically, unless its contents are unchanged.
    fn write(&self, name: &str, text: &str) -> io::Result<()> {
        if self.read(name).is_some_and(|stored| stored == text) {
            return Ok(());
        }
        let partial = self.0.join(format!("{name}.partial"));
        let mut file = fs::File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&partial)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&partial, self.0.join(name))?;
        fs::File::open(&self.0)?.sync_all()
    }
}

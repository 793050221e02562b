//! What STATE has of the config. It holds the cluster's token, and only root reads it.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

const FOLDER: &str = "/var/lib/podium/machine";
/// The one that is in force after a boot, unless another is offered.
const CONFIG: &str = "config.yaml";
/// What was last offered from outside: as long as that is the same, it is no news.
const OFFERED: &str = "offered.yaml";
/// The name of a config that is tried.
const ATTEMPT: &str = "attempt";

/// The folder with it.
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

    pub(super) fn keep(&self, text: &str) -> io::Result<()> {
        self.write(CONFIG, text)
    }

    pub(super) fn was_offered(&self, text: &str) -> bool {
        self.read(OFFERED).is_some_and(|offered| offered == text)
    }

    /// After a power cut in between it is news once more.
    pub(super) fn keep_offered(&self, text: &str) -> io::Result<()> {
        self.keep(text)?;
        self.write(OFFERED, text)
    }

    pub(super) fn note_attempt(&self, digest: &str) -> io::Result<()> {
        self.write(ATTEMPT, digest)
    }

    pub(super) fn take_attempt(&self) -> Option<String> {
        let digest = self.read(ATTEMPT)?;
        let _ = fs::remove_file(self.0.join(ATTEMPT));
        Some(digest)
    }

    /// What is there and cannot be read is empty, and so a wrong config rather than none.
    fn read(&self, name: &str) -> Option<String> {
        match fs::read_to_string(self.0.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            read => Some(read.unwrap_or_default()),
        }
    }

    /// Nothing is written when the text is there already.
    fn write(&self, name: &str, text: &str) -> io::Result<()> {
        if self.read(name).is_some_and(|known| known == text) {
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

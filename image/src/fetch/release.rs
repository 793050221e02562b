//! A suite's `InRelease` file, which authenticates the package indexes by listing their hashes (apt-secure(8)).
//!
//! `gpgv` verifies its signature against the keys in this directory, never the host's: the automatic signing keys of
//! the main and security archives for Debian 12 and 13, from Debian's package `debian-archive-keyring`.

use std::fs;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use jiff::Timestamp;

use super::index::field;

const KEYS: &[u8] = include_bytes!("debian-archive-keys.gpg");

/// The signed text of an `InRelease` file.
#[derive(Debug)]
pub(super) struct Release(String);

impl Release {
    /// Checks the signature, the suite and, if `now` is given, the expiry date.
    pub(super) fn verify(signed: &[u8], suite: &str, now: Option<Timestamp>) -> Result<Self> {
        let text = signed_text(signed)?;
        let codename = field(&text, "Codename").unwrap_or_default();
        ensure!(codename == suite, "the file is for {codename:?}, expected {suite}");
        if let (Some(now), Some(until)) = (now, field(&text, "Valid-Until")) {
            let expiry = jiff::fmt::rfc2822::parse(&until.replace("UTC", "+0000"))?.timestamp();
            ensure!(
                now <= expiry,
                "the file expired on {until}: the mirror is out of date, or the clock is wrong"
            );
        }
        Ok(Self(text))
    }

    /// Returns the SHA-256 and size of a file in the suite's directory.
    pub(super) fn file(&self, name: &str) -> Result<(&str, u64)> {
        let mut lines = field(&self.0, "SHA256").unwrap_or_default().lines();
        let entry = lines.find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [sha256, size, path] if path == name => Some((sha256, size.parse().ok()?)),
            _ => None,
        });
        entry.with_context(|| format!("InRelease does not list {name}"))
    }
}

/// Returns the text as gpgv extracts it, which excludes anything that the signature does not cover.
fn signed_text(signed: &[u8]) -> Result<String> {
    let home = tempfile::tempdir()?;
    let [keys, input, text] =
        ["keys.gpg", "InRelease", "Release"].map(|name| home.path().join(name));
    fs::write(&keys, KEYS)?;
    fs::write(&input, signed)?;
    let mut command = Command::new("gpgv");
    command.args(["--status-fd=1", "--ignore-time-conflict", "--homedir"]).arg(home.path());
    command.arg("--keyring").arg(&keys).arg("--output").args([&text, &input]);
    let output = command.output().context(
        "running gpgv to verify the signature (package gpgv on Debian and Ubuntu, gnupg2 on Fedora)",
    )?;
    // The exit status is not enough: it is also a failure if an additional signature is by an unknown key.
    let status = String::from_utf8_lossy(&output.stdout);
    let count = |word| status.lines().filter(|line| line.split(' ').nth(1) == Some(word)).count();
    ensure!(
        count("GOODSIG") > 0 && count("BADSIG") == 0 && count("PLAINTEXT") == 1,
        "no valid signature by a Debian archive key: {}",
        String::from_utf8_lossy(&output.stderr).trim().lines().last().unwrap_or_default()
    );
    Ok(fs::read_to_string(text)?)
}

//! The Git commit that a release is built from.

use std::path::Path;
use std::process::Command;

use crate::host_tools;

/// The commit that a release is built from.
#[derive(Default)]
pub(super) struct Commit {
    /// Commit hash, with `-dirty` appended if the work tree has changes.
    pub(super) revision: String,
    /// Commit time in RFC 3339 format, also used as the release time.
    pub(super) time: String,
    /// The same time in seconds since 1970.
    pub(super) seconds: String,
}

impl Commit {
    pub(super) fn read_head(project: &Path) -> anyhow::Result<Self> {
        let is_clean = git(project, &["status", "--porcelain"])?.is_empty();
        let revision = git(project, &["rev-parse", "HEAD"])? + if is_clean { "" } else { "-dirty" };
        let date = "--date=format-local:%Y-%m-%dT%H:%M:%SZ";
        let [time, seconds] = ["--format=%cd", "--format=%ct"]
            .map(|format| git(project, &["log", "-1", date, format]));
        Ok(Self { revision, time: time?, seconds: seconds? })
    }
}

fn git(project: &Path, arguments: &[&str]) -> anyhow::Result<String> {
    let mut command = Command::new("git");
    command.args(["--no-optional-locks", "-c", "log.showSignature=false"]).args(arguments);
    host_tools::capture("git", command.current_dir(project).env("TZ", "UTC"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn untracked_file_marks_the_revision_dirty() {
        let project = tempfile::tempdir().expect("a folder");
        let run = |arguments: &[&str]| {
            let who = ["-c", "user.name=a", "-c", "user.email=a@example.com"];
            git(project.path(), &[&who, arguments].concat()).expect("git");
        };
        run(&["init"]);
        run(&["commit", "--allow-empty", "--no-gpg-sign", "-m", "first"]);
        let is_dirty =
            || Commit::read_head(project.path()).expect("a commit").revision.ends_with("-dirty");
        assert!(!is_dirty());
        std::fs::write(project.path().join("new.rs"), "").expect("written");
        assert!(is_dirty());
    }
}

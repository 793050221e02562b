//! Git metadata for a release: its commit, and the changelog since the previous release.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use crate::host_tools;

/// Changelog section for commits without an area prefix.
const OTHER: &str = "other";

/// The commit that a release is built from.
pub(super) struct Commit {
    /// Commit hash, with `-dirty` appended if the work tree has changes.
    pub(super) revision: String,
    /// Commit time in RFC 3339 format, also used as the release time.
    pub(super) time: String,
}

impl Commit {
    pub(super) fn of(project: &Path) -> anyhow::Result<Self> {
        let is_clean = git(project, &["status", "--porcelain"])?.is_empty();
        let revision = git(project, &["rev-parse", "HEAD"])? + if is_clean { "" } else { "-dirty" };
        let date = "--date=format-local:%Y-%m-%dT%H:%M:%SZ";
        Ok(Self { revision, time: git(project, &["log", "-1", date, "--format=%cd"])? })
    }
}

/// Lists the commits since the previous tag, grouped by area. A tag on HEAD belongs to this release and is skipped.
pub(super) fn changelog(project: &Path, version: &str) -> anyhow::Result<String> {
    // Fails if there is no earlier tag.
    let tag = git(project, &["describe", "--tags", "--abbrev=0", "HEAD^"]).ok();
    let range = tag.as_ref().map_or("HEAD".to_owned(), |tag| format!("{tag}..HEAD"));
    let subjects = git(project, &["log", "--no-merges", "--reverse", "--format=%s", &range, "--"])?;
    let mut areas: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (area, what) in subjects.lines().map(area) {
        areas.entry(area).or_default().push(what);
    }
    let since = tag.as_deref().unwrap_or("the first commit");
    let mut lines = vec![format!("# Podium {version}\n\nWhat has changed since {since}.")];
    for (area, changes) in areas {
        lines.push(format!("\n## {area}\n"));
        lines.extend(changes.iter().map(|what| format!("- {what}")));
    }
    Ok(lines.join("\n") + "\n")
}

/// Splits a subject of the form `area: summary`. With several comma-separated areas, uses the first.
fn area(subject: &str) -> (&str, &str) {
    let Some((areas, what)) = subject.split_once(": ") else { return (OTHER, subject) };
    let first = areas.split(',').next().unwrap_or(areas);
    if first.contains(' ') { (OTHER, subject) } else { (first, what) }
}

fn git(project: &Path, arguments: &[&str]) -> anyhow::Result<String> {
    let mut command = Command::new("git");
    command.args(["--no-optional-locks", "-c", "log.showSignature=false"]).args(arguments);
    host_tools::ask("git", command.current_dir(project).env("TZ", "UTC"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changelog_groups_commits_since_previous_tag_by_area() {
        let project = tempfile::tempdir().expect("a folder");
        let run = |arguments: &[&str]| {
            let who = ["-c", "user.name=a", "-c", "user.email=a@example.com"];
            git(project.path(), &[&who, arguments].concat()).expect("git");
        };
        let commit = |subject| run(&["commit", "--allow-empty", "--no-gpg-sign", "-m", subject]);
        run(&["init"]);
        commit("api: old");
        let first = changelog(project.path(), "0.1.0").expect("a changelog");
        assert!(first.ends_with("since the first commit.\n\n## api\n\n- old\n"), "{first}");
        run(&["tag", "v0.1.0"]);
        for subject in ["store: one", "api, node: two: too", "It was so: wrong", "store: three"] {
            commit(subject);
        }
        run(&["tag", "v0.2.0"]);
        let expected = "# Podium 0.2.0\n\nWhat has changed since v0.1.0.\n\n## api\n\n- two: too\n\n\
                        ## other\n\n- It was so: wrong\n\n## store\n\n- one\n- three\n";
        assert_eq!(changelog(project.path(), "0.2.0").expect("a changelog"), expected);
        let is_dirty =
            || Commit::of(project.path()).expect("a commit").revision.ends_with("-dirty");
        assert!(!is_dirty());
        std::fs::write(project.path().join("new.rs"), "").expect("written");
        assert!(is_dirty());
    }
}

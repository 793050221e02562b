//! Compatibility tests: the public surface is compared with the snapshots in `cli/podium/surface/`.
//!
//! A snapshot has one line per entry, `ENTRY: PROPERTY PROPERTY`. Properties are worded as promises (`optional`, not
//! `required`), so that an incompatible change always removes one. Snapshots may only grow. Help texts and descriptions
//! are not part of them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

mod commands;
mod metrics;
mod schemas;

pub(crate) const UPDATE_COMMAND: &str = "make update-snapshots";

pub(crate) fn is_updating() -> bool {
    std::env::var_os("PODIUM_UPDATE_SNAPSHOTS").is_some()
}

pub(crate) fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Entries and their properties.
#[derive(Default)]
struct Surface(BTreeMap<String, BTreeSet<String>>);

impl Surface {
    fn add(&mut self, entry: &str, properties: impl IntoIterator<Item = String>) {
        let properties = properties.into_iter().map(|it| it.replace(' ', "%20"));
        self.0.entry(entry.to_owned()).or_default().extend(properties);
    }

    fn parse(text: &str) -> Self {
        let mut surface = Self::default();
        for line in text.lines() {
            let (entry, properties) = line.split_once(": ").unwrap_or((line, ""));
            surface.add(entry, properties.split_whitespace().map(str::to_owned));
        }
        surface
    }

    /// The lines of everything that `other` lacks.
    fn lines_not_in(&self, other: &Self) -> String {
        let line = |(entry, properties): (&String, &BTreeSet<String>)| {
            let known = other.0.get(entry);
            let missing = properties.iter().filter(|it| known.is_none_or(|all| !all.contains(*it)));
            match missing.map(|it| format!(" {it}")).collect::<String>().as_str() {
                "" => known.is_none().then(|| format!("{entry}\n")),
                missing => Some(format!("{entry}:{missing}\n")),
            }
        };
        self.0.iter().filter_map(line).collect()
    }

    /// Compares with a snapshot. With `update`, additions are written to it; removals always fail.
    fn compare(&self, path: &Path, update: bool) -> anyhow::Result<()> {
        let (stored, name) = (Self::parse(&std::fs::read_to_string(path)?), path.display());
        let (removed, added) = (stored.lines_not_in(self), self.lines_not_in(&stored));
        anyhow::ensure!(
            removed.is_empty(),
            "these public entries were removed or changed:\n\n{removed}\nUsers depend on them, so restore them. To rename one, add the \
             new name and keep the old one working. Only if an entry was never released, delete it from {name} by hand."
        );
        if update {
            return Ok(std::fs::write(path, self.lines_not_in(&Self::default()))?);
        }
        anyhow::ensure!(
            added.is_empty(),
            "these public entries are new:\n\n{added}\nRun `{UPDATE_COMMAND}`, commit {name}, and add them to CHANGELOG.md."
        );
        Ok(())
    }

    fn check(&self, snapshot: &str) -> anyhow::Result<()> {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("surface");
        let released = std::fs::read_to_string(directory.join("released").join(snapshot))?;
        let removed = Self::parse(&released).lines_not_in(self);
        anyhow::ensure!(
            removed.is_empty(),
            "restore these entries of the last release:\n\n{removed}"
        );
        let path = directory.join(snapshot);
        self.compare(&path, is_updating())
    }
}

#[test]
fn update_accepts_additions_but_not_removals_or_changes() -> anyhow::Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    let compare = |text, update| {
        Surface::parse(text).compare(file.path(), update).map_err(|error| error.to_string())
    };
    let released = "up\nup --nodes: default=3 optional\n";
    assert!(compare(released, false).is_err_and(|it| it.contains(UPDATE_COMMAND)));
    assert_eq!([true, false].map(|update| compare(released, update)), [Ok(()), Ok(())]);
    for broken in ["up", "up\nup --nodes: default=1 optional"] {
        for update in [false, true] {
            let message = compare(broken, update).expect_err("incompatible");
            assert!(message.contains("up --nodes: default=3") && message.contains("restore them"));
        }
    }
    assert_eq!(std::fs::read_to_string(file.path())?, released);
    Ok(())
}

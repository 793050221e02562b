//! Decides which files are copied, from their versions in the project, in the claim and at the last deployment. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use podium_volume_files::digest::DIRECTORY;

use super::record::Record;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Comparison {
    /// The entries to copy, including the directories that the claim lacks.
    pub(super) copies: BTreeSet<PathBuf>,
    /// Those of the copies that replace only the content of a file. An entrypoint may have given that to its own user.
    pub(super) content_edits: BTreeSet<PathBuf>,
    /// The entries that have changed on both sides.
    pub(super) conflicts: BTreeSet<PathBuf>,
    /// Those of the conflicts whose version in the project is older than the deployed one, as in an outdated checkout.
    pub(super) outdated: BTreeSet<PathBuf>,
    /// Those of the conflicts that are a directory on one side only, which no copy replaces.
    pub(super) type_conflicts: BTreeSet<PathBuf>,
}

/// Lists the entries that differ from the last deployment's. A missing one is no edit.
pub(super) fn list_edits<'a>(project: &'a Record, deployed: &Record) -> Vec<&'a Path> {
    let edited = project.iter().filter(|(path, entry)| {
        deployed.get(*path).is_none_or(|before| {
            before.digest != entry.digest || entry.stamp.has_new_attributes(&before.stamp)
        })
    });
    edited.map(|(path, _)| path.as_path()).collect()
}

/// Lists the paths whose digests in the claim [`compare`] needs.
pub(super) fn list_needed<'a>(edits: &[&'a Path]) -> Vec<&'a Path> {
    let all: BTreeSet<&Path> = edits.iter().flat_map(|path| path.ancestors()).collect();
    all.into_iter().collect()
}

/// `claim` has the digests of the needed paths that exist. `may_overwrite` says where the user has chosen the project's
/// version.
pub(super) fn compare(
    edits: &[&Path],
    project: &Record,
    deployed: &Record,
    claim: &BTreeMap<&Path, String>,
    may_overwrite: impl Fn(&Path) -> bool,
) -> Comparison {
    let mut comparison = Comparison::default();
    for &path in edits {
        let edited = project[path].digest.as_str();
        let before = deployed.get(path).map(|entry| entry.digest.as_str());
        let stored = claim.get(path).map(String::as_str);
        let is_blocked = path
            .ancestors()
            .skip(1)
            .any(|parent| claim.get(parent).is_some_and(|digest| digest != DIRECTORY));
        let is_copied = if before == Some(edited) {
            // Only the mode or the owner has changed, which is not worth a conflict.
            stored == before && !is_blocked
        } else if is_blocked
            || stored.is_some_and(|stored| (stored == DIRECTORY) != (edited == DIRECTORY))
        {
            comparison.conflicts.insert(path.to_owned());
            comparison.type_conflicts.insert(path.to_owned());
            false
        } else if stored == Some(edited) {
            false
        } else if may_overwrite(path) {
            true
        } else if deployed.get(path).is_some_and(|entry| project[path].stamp.precedes(&entry.stamp))
        {
            comparison.conflicts.insert(path.to_owned());
            comparison.outdated.insert(path.to_owned());
            false
        } else if stored.is_none() || stored == before {
            true
        } else {
            comparison.conflicts.insert(path.to_owned());
            false
        };
        let has_new_attributes = deployed
            .get(path)
            .is_some_and(|entry| project[path].stamp.has_new_attributes(&entry.stamp));
        if is_copied && stored.is_some() && !has_new_attributes {
            comparison.content_edits.insert(path.to_owned());
        }
        if is_copied {
            let missing = path
                .ancestors()
                .skip(1)
                .filter(|parent| !claim.contains_key(parent) && project.contains_key(*parent));
            comparison.copies.extend(missing.chain([path]).map(Path::to_owned));
        }
    }
    comparison
}

/// Lists the deployed entries below `parts` that the project no longer has.
pub(super) fn list_missing<'a>(
    project: &Record,
    deployed: &'a Record,
    parts: &[PathBuf],
) -> Vec<&'a Path> {
    let is_below = |path: &Path| parts.iter().any(|part| path.starts_with(part) && path != part);
    deployed
        .keys()
        .filter(|path| !project.contains_key(*path) && is_below(path))
        .map(PathBuf::as_path)
        .collect()
}

/// Returns the `missing` entries that the claim has as they were deployed. `claim` also has the digests of their
/// directories, because a link in place of one would lead to other files.
pub(super) fn select_deletions(
    missing: &[&Path],
    deployed: &Record,
    claim: &BTreeMap<&Path, String>,
) -> BTreeSet<PathBuf> {
    let is_unchanged = |path: &Path| {
        claim.get(path) == Some(&deployed[path].digest)
            && path
                .ancestors()
                .skip(1)
                .all(|parent| claim.get(parent).is_some_and(|digest| digest == DIRECTORY))
    };
    missing.iter().filter(|path| is_unchanged(path)).map(|path| (*path).to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::super::listing::Stamp;
    use super::super::record::Entry;
    use super::*;

    /// Each side is a list of `PATH=DIGEST`. A digest in capitals is that of an executable file.
    fn decide(project: &str, deployed: &str, claim: &str, may_overwrite: bool) -> String {
        let parse = |text: &str| -> Record {
            let entries = text
                .split_whitespace()
                .map(|word| word.split_once('=').unwrap_or((word, DIRECTORY)));
            let describe = |digest: &str| Entry {
                stamp: Stamp::unknown(0o100 * u32::from(digest.contains(char::is_uppercase))),
                digest: digest.to_lowercase(),
            };
            entries.map(|(path, digest)| (path.into(), describe(digest))).collect()
        };
        let (project, deployed, claim) = (parse(project), parse(deployed), parse(claim));
        let edits = list_edits(&project, &deployed);
        let stored = list_needed(&edits)
            .into_iter()
            .filter_map(|path| Some((path, claim.get(path)?.digest.clone())));
        let result = compare(&edits, &project, &deployed, &stored.collect(), |_| may_overwrite);
        format!("{:?} {:?}", result.copies, result.conflicts).replace('"', "")
    }

    #[test]
    fn edit_is_copied_unless_the_claim_has_changed_too() {
        for (project, deployed, claim, expected) in [
            ("a=new", "a=old", "a=old", "{a} {}"),
            ("a=old", "a=old", "a=own", "{} {}"),
            ("a=old", "a=old", "", "{} {}"),
            ("", "a=old", "a=old", "{} {}"),
            ("a=new", "a=old", "a=new", "{} {}"),
            ("a=new", "a=old", "a=own", "{} {a}"),
            ("a=new", "", "a=own", "{} {a}"),
            ("a=OLD", "a=old", "a=old", "{a} {}"),
            ("a=OLD", "a=old", "a=own", "{} {}"),
            ("d d/a=new", "d", "", "{d, d/a} {}"),
            ("d d/a=new", "d", "d", "{d/a} {}"),
        ] {
            assert_eq!(
                decide(project, deployed, claim, false),
                expected,
                "{project}, {deployed}, {claim}"
            );
        }
    }

    #[test]
    fn overwriting_replaces_a_file_but_no_directory() {
        assert_eq!(decide("a=new", "a=old", "a=own", true), "{a} {}");
        assert_eq!(decide("a=new", "a", "a", true), "{} {a}");
        assert_eq!(decide("d d/a=new", "d", "d=link", true), "{} {d/a}");
    }
}

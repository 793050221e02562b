//! The volumes of which a backup has no data, or only older data. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use jiff::Timestamp;
use podium_types::kind::resources;
use podium_types::{ObjectKey, table, trash};
use serde_json::Value;

use crate::format::{BackupManifest, Records};

/// A volume that could not be read.
#[derive(Debug, PartialEq, Eq)]
pub struct Gap<'a> {
    pub handle: &'a str,
    /// As `namespace/name`.
    pub claim: &'a str,
    pub cause: &'a str,
    /// The time of the data that was carried over from an older backup.
    pub carried_from: Option<Timestamp>,
    backup_time: i64,
}

#[must_use]
pub fn list(root: &BackupManifest) -> Vec<Gap<'_>> {
    let mut gaps = Vec::new();
    for (handle, failure) in &root.failed {
        let (claim, cause) = failure.split_once(": ").unwrap_or((handle, failure));
        let carried = root.volumes.iter().find(|volume| volume.handle == *handle);
        let carried_from =
            carried.map(|volume| Timestamp::from_second(volume.taken).unwrap_or_default());
        gaps.push(Gap { handle, claim, cause, carried_from, backup_time: root.taken });
    }
    gaps
}

impl fmt::Display for Gap<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(time) = self.carried_from else { return write!(out, "{} is missing", self.claim) };
        let seconds = self.backup_time.saturating_sub(time.as_second()).max(0).unsigned_abs();
        write!(
            out,
            "{} is from {time}, {} older than the backup",
            self.claim,
            table::age(Duration::from_secs(seconds))
        )
    }
}

/// The claim of each `local` or `replicated` volume in a backup's state, by handle.
#[derive(Debug, Default)]
pub struct Claims(BTreeMap<String, String>);

impl Claims {
    pub fn add(&mut self, records: &Records) {
        let prefix = ObjectKey::prefix(&resources::PERSISTENT_VOLUMES, None);
        let volumes = records.iter().filter(|(key, _)| key.starts_with(&prefix));
        self.0.extend(volumes.filter_map(|(_, value)| read_claim(value)));
    }

    /// Names a volume by its claim and its handle.
    #[must_use]
    pub fn describe(&self, handle: &str) -> String {
        self.0.get(handle).map_or_else(|| handle.to_owned(), |claim| format!("{claim} ({handle})"))
    }

    /// Lists the claims whose volumes were left out on purpose.
    #[must_use]
    pub fn list_excluded(&self, root: &BackupManifest) -> Vec<String> {
        let failed = root.failed.iter().map(|(handle, _)| handle);
        let attempted: BTreeSet<&String> =
            root.volumes.iter().map(|volume| &volume.handle).chain(failed).collect();
        self.0
            .iter()
            .filter(|(handle, _)| !attempted.contains(handle))
            .map(|(_, claim)| claim.clone())
            .collect()
    }
}

fn read_claim(persistent_volume: &[u8]) -> Option<(String, String)> {
    // The rehearsal reports invalid JSON.
    let volume: Value = serde_json::from_slice(persistent_volume).ok()?;
    let claim = &volume["spec"]["claimRef"];
    Some((
        trash::find_storage(&volume)?.name,
        format!("{}/{}", claim["namespace"].as_str()?, claim["name"].as_str()?),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::Volume;

    #[test]
    fn gap_names_the_claim_and_the_age_of_its_data() {
        let root = BackupManifest {
            taken: 3 * 86_400,
            volumes: vec![Volume { handle: "a".into(), ..Volume::default() }],
            failed: vec![
                ("a".into(), "shop/db: n1: down".into()),
                ("b".into(), "shop/new: no space".into()),
            ],
            ..BackupManifest::default()
        };
        let lines: Vec<String> =
            list(&root).iter().map(|gap| format!("{gap} ({})", gap.cause)).collect();
        assert_eq!(
            lines,
            [
                "shop/db is from 1970-01-01T00:00:00Z, 3d older than the backup (n1: down)",
                "shop/new is missing (no space)"
            ]
        );
    }
}

//! The volumes and machine configs of which a backup has no data, or only older data. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use jiff::Timestamp;
use podium_types::kind::resources;
use podium_types::{ObjectKey, table, trash};
use serde::Serialize;
use serde_json::Value;

use crate::format::{BackupManifest, MACHINE_CONFIGS, Records};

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

/// Where the files of a claim are that no backup reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum OtherStorage {
    /// A static volume in a directory of a machine, with the source `hostPath` or `local`.
    Directory,
    /// NFS or a CSI driver.
    External,
}

/// The claims of a backup's state, as `namespace/name`.
#[derive(Debug, Default)]
pub struct Claims {
    /// Those of `local` and `replicated` volumes, by handle.
    built_in: BTreeMap<String, String>,
    pub others: BTreeMap<String, OtherStorage>,
}

impl Claims {
    pub fn add(&mut self, records: &Records) {
        let prefix = ObjectKey::prefix(&resources::PERSISTENT_VOLUMES, None);
        let volumes = records.iter().filter(|(key, _)| key.starts_with(&prefix));
        // The rehearsal reports invalid JSON.
        for volume in volumes.filter_map(|(_, value)| serde_json::from_slice::<Value>(value).ok()) {
            self.add_volume(&volume);
        }
    }

    /// Adds the claim of a PersistentVolume.
    pub fn add_volume(&mut self, volume: &Value) {
        let spec = &volume["spec"];
        let Some((namespace, name)) =
            spec["claimRef"]["namespace"].as_str().zip(spec["claimRef"]["name"].as_str())
        else {
            return;
        };
        let claim = format!("{namespace}/{name}");
        if let Some(storage) = trash::find_storage(volume) {
            self.built_in.insert(storage.name, claim);
        } else if volume["status"]["phase"] == "Bound" {
            let is_directory = spec["hostPath"].is_object() || spec["local"].is_object();
            self.others.insert(
                claim,
                if is_directory { OtherStorage::Directory } else { OtherStorage::External },
            );
        }
    }

    #[must_use]
    pub fn list_on(&self, storage: OtherStorage) -> Vec<&str> {
        self.others
            .iter()
            .filter(|(_, it)| **it == storage)
            .map(|(claim, _)| claim.as_str())
            .collect()
    }

    /// Names a volume by its claim and its handle.
    #[must_use]
    pub fn describe(&self, handle: &str) -> String {
        self.built_in
            .get(handle)
            .map_or_else(|| handle.to_owned(), |claim| format!("{claim} ({handle})"))
    }

    /// Lists the claims whose volumes were left out on purpose.
    #[must_use]
    pub fn list_excluded(&self, root: &BackupManifest) -> Vec<String> {
        let failed = root.failed.iter().map(|(handle, _)| handle);
        let attempted: BTreeSet<&String> =
            root.volumes.iter().map(|volume| &volume.handle).chain(failed).collect();
        self.built_in
            .iter()
            .filter(|(handle, _)| !attempted.contains(handle))
            .map(|(_, claim)| claim.clone())
            .collect()
    }
}

/// The machines of a backup's state.
#[derive(Debug, Default)]
pub struct Machines {
    names: BTreeSet<String>,
    with_config: BTreeSet<String>,
}

impl Machines {
    pub fn add(&mut self, records: &Records) {
        let prefix = ObjectKey::prefix(&resources::MACHINES, None);
        for (key, _) in records {
            if let Some(name) = key.strip_prefix(MACHINE_CONFIGS) {
                self.with_config.insert(name.to_owned());
            } else if key.starts_with(&prefix) {
                self.names.extend(ObjectKey::parse(key).map(|key| key.name));
            }
        }
    }

    /// Lists the machines that did not respond to the backup, or all of them if its release saved no configs.
    #[must_use]
    pub fn list_without_config(&self) -> Vec<&str> {
        self.names.difference(&self.with_config).map(String::as_str).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::Volume;

    #[test]
    fn every_bound_claim_without_data_is_listed_whatever_its_volume() {
        let volume = |name: &str, phase: &str, mut spec: Value| {
            spec["claimRef"] = serde_json::json!({"namespace": "shop", "name": name});
            let object = serde_json::json!({"spec": spec, "status": {"phase": phase}});
            (format!("/registry/core/persistentvolumes/_/{name}"), object.to_string().into())
        };
        let parse = |text: &str| serde_json::from_str(text).unwrap();
        let mut claims = Claims::default();
        claims.add(&vec![
            volume("a", "Bound", parse(r#"{"hostPath": {}}"#)),
            volume("b", "Bound", parse(r#"{"local": {}}"#)),
            volume("c", "Bound", parse(r#"{"nfs": {}}"#)),
            volume("d", "Bound", parse(r#"{"csi": {"driver": "other", "volumeHandle": "d"}}"#)),
            volume("e", "Released", parse(r#"{"hostPath": {}}"#)),
            volume(
                "f",
                "Bound",
                parse(r#"{"csi": {"driver": "local.podium.dev", "volumeHandle": "f"}}"#),
            ),
        ]);
        assert_eq!(claims.list_on(OtherStorage::Directory), ["shop/a", "shop/b"]);
        assert_eq!(claims.list_on(OtherStorage::External), ["shop/c", "shop/d"]);
        assert_eq!(claims.list_excluded(&BackupManifest::default()), ["shop/f"]);
    }

    #[test]
    fn a_machine_is_listed_unless_some_batch_has_its_config() {
        let batch = |keys: &[&str]| -> Records {
            keys.iter().map(|key| ((*key).to_owned(), "{}".into())).collect()
        };
        let mut machines = Machines::default();
        machines.add(&batch(&[
            "/registry/podium.dev/machineconfigpatches/_/dns",
            "/registry/podium.dev/machines/_/n1",
            "/registry/podium.dev/machines/_/n2",
        ]));
        assert_eq!(machines.list_without_config(), ["n1", "n2"]);
        machines.add(&batch(&["/store/machine-configs/n1"]));
        assert_eq!(machines.list_without_config(), ["n2"]);
    }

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

//! Application of `machine.network.offloads` to the NICs.
//!
//! The network process restarts for each new config, and the kernel does not remember a driver's defaults. A file for
//! each NIC therefore lists the features that were turned off during this boot, so that a later config restores them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

use podium_init::config::{Offload, OffloadRule};
use podium_init::hardware::NetworkPort;
use podium_link::ethtool::{self, Feature};
use podium_link::netlink::Link;

use super::Report;
use super::bonds_vlans::is_port;
use super::child::report;

/// Holds the files, named by interface index, with one feature on each line.
const RECORDS: &str = "/run/podium/offloads";

#[derive(Debug, thiserror::Error)]
enum OffloadError {
    #[error("its driver cannot turn off {}", .0.join(", "))]
    StillActive(Vec<String>),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The NICs whose offloads this process has configured, by interface index.
#[derive(Debug, Default)]
pub(super) struct Offloads(BTreeSet<u32>);

impl Offloads {
    /// Applies the rules to each NIC that is seen for the first time. A failure is reported, and the NIC is still used.
    pub(super) fn configure_new_nics(&mut self, links: &[Link], rules: &[OffloadRule]) {
        for link in links.iter().filter(|link| is_port(link) && self.0.insert(link.index)) {
            let selects = |rule: &&OffloadRule| {
                NetworkPort::named(&link.name).is_some_and(|port| rule.selects(&port))
            };
            let unwanted: Vec<Offload> =
                rules.iter().filter(selects).flat_map(|rule| &rule.disable).copied().collect();
            if let Err(error) = configure(link, &unwanted) {
                report(&Report::Warning(format!(
                    "machine.network.offloads: {}: {error}",
                    link.name
                )));
            }
        }
    }
}

fn configure(link: &Link, unwanted: &[Offload]) -> Result<(), OffloadError> {
    let file = Path::new(RECORDS).join(link.index.to_string());
    let record = match fs::read_to_string(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        record => record?,
    };
    if unwanted.is_empty() && record.is_empty() {
        return Ok(());
    }
    let settings = plan(&ethtool::list_features(&link.name)?, unwanted, &record);
    // The record is written first, because the process may be killed at any time.
    let lines: Vec<&str> = settings.keys().map(String::as_str).collect();
    let partial = file.with_extension("partial");
    fs::create_dir_all(RECORDS)?;
    fs::write(&partial, lines.join("\n"))?;
    fs::rename(partial, file)?;
    ethtool::request_features(&link.name, &settings)?;
    let features = ethtool::list_features(&link.name)?.into_iter();
    let still_active = features.filter(|feature| feature.is_active && is_among(feature, unwanted));
    let names: Vec<String> = still_active.map(|feature| feature.name).collect();
    if names.is_empty() { Ok(()) } else { Err(OffloadError::StillActive(names)) }
}

/// Returns the setting of each feature that is on by default, and that this config or one in `record` turns off.
fn plan(features: &[Feature], unwanted: &[Offload], record: &str) -> BTreeMap<String, bool> {
    let is_affected = |feature: &&Feature| {
        let was_turned_off = record.lines().any(|name| name == feature.name);
        was_turned_off
            || (feature.is_changeable && feature.is_requested && is_among(feature, unwanted))
    };
    let affected = features.iter().filter(is_affected);
    affected.map(|feature| (feature.name.clone(), !is_among(feature, unwanted))).collect()
}

fn is_among(feature: &Feature, offloads: &[Offload]) -> bool {
    offloads.iter().any(|offload| offload.includes(&feature.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_turns_features_off_and_restores_only_those() {
        let features = [
            ("tx-tcp-segmentation", true, true),
            ("tx-tcp-mangleid-segmentation", true, false),
            ("tx-tcp6-segmentation", false, true),
            ("rx-gro", true, false),
            ("rx-gro-hw", true, true),
        ];
        let features = features.map(|(name, is_changeable, is_requested)| Feature {
            name: name.to_owned(),
            is_changeable,
            is_requested,
            is_active: is_requested,
        });
        let settings =
            |unwanted: &[Offload], record| format!("{:?}", plan(&features, unwanted, record));
        assert_eq!(
            settings(&[Offload::Tso, Offload::Gro], ""),
            r#"{"tx-tcp-segmentation": false}"#
        );
        assert_eq!(settings(&[Offload::Gro], "rx-gro"), r#"{"rx-gro": false}"#);
        assert_eq!(settings(&[], "rx-gro"), r#"{"rx-gro": true}"#);
    }

    #[test]
    fn every_offload_names_a_feature_of_the_kernel() {
        let features = ethtool::list_features("lo").expect("the loopback interface");
        for offload in Offload::ALL {
            assert!(features.iter().any(|feature| offload.includes(&feature.name)), "{offload:?}");
        }
    }
}

//! Decides what to report about the files that containers keep in their writable layer, beside an empty PVC.

use std::collections::BTreeMap;

use podium_agent::FilesOutsideVolume;
use podium_types::ObjectKey;
use podium_types::kind::resources::PODS;
use podium_types::problem::{DATA_OUTSIDE_VOLUME, DataOutside};

use super::Condition;

/// A scan reads directories, so only every sixth check makes one.
const CHECKS_PER_SCAN: u64 = 6;
/// A program's first start may span two scans, so it takes this many changes to show that it keeps writing.
const CHANGES_MIN: u32 = 2;
const DIRECTORY_CHARS_MAX: usize = 200;

#[derive(Default)]
pub(super) struct LayerChecker {
    checks: u64,
    /// By the pod's UID: its latest result, and how many scans have seen a change.
    pods: BTreeMap<String, (FilesOutsideVolume, u32)>,
}

impl LayerChecker {
    /// Runs `scan` if it is due, and returns the current conditions of all pods.
    pub(super) fn check(
        &mut self,
        scan: &dyn Fn() -> Vec<FilesOutsideVolume>,
    ) -> Vec<(ObjectKey, Condition)> {
        if self.checks.is_multiple_of(CHECKS_PER_SCAN) {
            let earlier = std::mem::take(&mut self.pods);
            for files in scan() {
                let changes = earlier.get(&files.pod.uid).map_or(0, |(previous, changes)| {
                    changes.saturating_add(
                        (files.modified_seconds != previous.modified_seconds).into(),
                    )
                });
                self.pods.insert(files.pod.uid.clone(), (files, changes));
            }
        }
        self.checks = self.checks.wrapping_add(1);
        self.pods.values().map(|(files, changes)| describe(files, *changes)).collect()
    }
}

fn describe(files: &FilesOutsideVolume, changes: u32) -> (ObjectKey, Condition) {
    let FilesOutsideVolume { pod, container, claim, .. } = files;
    // The message has the ancestor whose name needs no quoting, because users copy it into commands.
    let mut ancestors = files.directory.ancestors().filter_map(std::path::Path::to_str);
    let is_plain = |path: &&str| {
        path.len() <= DIRECTORY_CHARS_MAX
            && path.chars().all(|it| it.is_ascii_alphanumeric() || "._/-".contains(it))
    };
    let directory = ancestors.find(is_plain).unwrap_or("/");
    let (reason, message) = if changes >= CHANGES_MIN {
        ("Growing", DataOutside::Growing { claim, container, directory })
    } else {
        ("Written", DataOutside::Written { claim, container, directory })
    };
    let condition = Condition { kind: DATA_OUTSIDE_VOLUME, reason, message: message.to_string() };
    (ObjectKey::new(PODS, &pod.namespace, &pod.name), condition)
}

#[cfg(test)]
mod tests {
    use podium_agent::PodRef;

    use super::*;

    #[test]
    fn files_that_keep_changing_are_reported_as_growing() {
        let mut checker = LayerChecker::default();
        let mut scan = |modified_seconds: Option<i64>| {
            let files = modified_seconds.map(|modified_seconds| FilesOutsideVolume {
                pod: PodRef { namespace: "shop".into(), name: "db".into(), uid: "1".into() },
                container: "main".into(),
                claim: "ledger".into(),
                directory: "/app/my $(data)".into(),
                modified_seconds,
            });
            let checks =
                (0..CHECKS_PER_SCAN).map(|_| checker.check(&|| Vec::from_iter(files.clone())));
            checks.flatten().last().map(|(_, condition)| condition.message)
        };
        let written = "PVC ledger is empty, but container main has written files to /app";
        let growing = "PVC ledger is empty, but container main keeps writing files to /app";
        for (modified_seconds, expected) in
            [(1, written), (2, written), (2, written), (3, growing), (3, growing)]
        {
            assert_eq!(scan(Some(modified_seconds)).as_deref(), Some(expected));
        }
        assert_eq!(scan(None), None);
    }
}

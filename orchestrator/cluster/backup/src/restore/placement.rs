//! Chooses the machine that receives each volume in a restore. Volumes that were on one machine stay together, because a pod may need
//! several of them.

use std::collections::BTreeMap;

use crate::format::{BackupManifest, CHUNK_BYTES, Volume, VolumeKind};

/// Free bytes for volumes, by machine and disk.
pub type FreeSpace = BTreeMap<String, BTreeMap<String, u64>>;

/// Maps each old machine with volumes to a target machine: the one in `wished`, else the one with the same name, else the one with the
/// fewest assignments, so that separated volumes stay separated. Fails if a machine's volumes do not fit.
pub fn place(
    root: &BackupManifest,
    mut capacities: FreeSpace,
    wished: &BTreeMap<String, String>,
) -> Result<BTreeMap<String, String>, String> {
    let mut groups = BTreeMap::<&str, Vec<&Volume>>::new();
    for volume in &root.volumes {
        groups.entry(&volume.node).or_default().push(volume);
    }
    if let Some(other) = wished.keys().find(|old| !groups.contains_key(old.as_str())) {
        return Err(format!("the backup has no volumes from machine {other}"));
    }
    let sum = |volumes: &[&Volume]| {
        volumes.iter().map(|it| required_bytes(it)).fold(0, u64::saturating_add)
    };
    let mut groups = Vec::from_iter(groups);
    groups.sort_by_key(|(old, volumes)| {
        (
            !wished.contains_key(*old),
            !capacities.contains_key(*old),
            std::cmp::Reverse(sum(volumes)),
        )
    });
    let mut places = BTreeMap::<String, String>::new();
    for (old, volumes) in groups {
        let allowed =
            capacities.iter().filter(|(name, _)| wished.get(old).is_none_or(|it| it == *name));
        let fitting =
            allowed.filter_map(|(name, capacity)| Some((name, take(capacity, &volumes)?)));
        let best = fitting.min_by_key(|(name, left)| {
            let assigned = places.values().filter(|it| it == name).count();
            (
                *name != old,
                assigned,
                std::cmp::Reverse(left.values().copied().fold(0, u64::saturating_add)),
            )
        });
        let (name, left) = best.map(|(name, left)| (name.clone(), left)).ok_or_else(|| {
            let (whom, mebibytes) = (wished.get(old), sum(&volumes) >> 20);
            let whom =
                whom.map_or_else(|| "no machine has".to_owned(), |it| format!("{it} has no"));
            format!(
                "{whom} space for the volumes of {old}, {mebibytes} MiB, on the disks they require"
            )
        })?;
        capacities.insert(name.clone(), left);
        places.insert(old.to_owned(), name);
    }
    Ok(places)
}

/// Returns the disk space needed. A replicated volume needs space for a snapshot and for the first replica cloned from it.
fn required_bytes(volume: &Volume) -> u64 {
    let written = volume.chunks.saturating_mul(CHUNK_BYTES as u64);
    match volume.sort {
        VolumeKind::Local => volume.bytes,
        VolumeKind::Snapshot => written,
        VolumeKind::Replicated => volume.bytes.saturating_add(written),
    }
}

/// Returns the free space left after placing each volume on the disk with the most free space, as the machine will.
fn take(capacity: &BTreeMap<String, u64>, volumes: &[&Volume]) -> Option<BTreeMap<String, u64>> {
    let mut capacity = capacity.clone();
    for volume in volumes {
        let meant =
            capacity.iter_mut().filter(|(disk, _)| volume.disk.is_empty() || **disk == volume.disk);
        let left = meant.map(|(_, left)| left).max()?;
        *left = left.checked_sub(required_bytes(volume))?;
    }
    Some(capacity)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn placed(
        volumes: &[(&str, u64)],
        capacities: &[(&str, u64)],
        wished: &[(&str, &str)],
    ) -> String {
        let volume = |(node, bytes): &(&str, u64)| Volume {
            node: (*node).into(),
            bytes: *bytes,
            ..Volume::default()
        };
        let root = BackupManifest {
            volumes: volumes.iter().map(volume).collect(),
            ..BackupManifest::default()
        };
        let capacities = capacities
            .iter()
            .map(|(name, bytes)| ((*name).into(), [(String::new(), *bytes)].into()));
        let wished = wished.iter().map(|(old, new)| ((*old).into(), (*new).into())).collect();
        match place(&root, capacities.collect(), &wished) {
            Ok(places) => {
                places.iter().map(|(old, new)| format!("{old}>{new}")).collect::<Vec<_>>().join(" ")
            }
            Err(why) => why,
        }
    }

    #[test]
    fn placement_preserves_colocation_and_spread_if_space_allows() {
        let volumes = [("a", 5), ("a", 5), ("b", 3)];
        assert_eq!(placed(&volumes, &[("x", 100), ("y", 9)], &[]), "a>x b>y");
        assert_eq!(placed(&volumes, &[("x", 100), ("y", 2)], &[]), "a>x b>x");
        assert_eq!(placed(&volumes, &[("b", 100), ("y", 20)], &[]), "a>y b>b");
        assert_eq!(placed(&volumes, &[("x", 100), ("y", 20)], &[("b", "x")]), "a>y b>x");
        assert!(
            placed(&volumes, &[("x", 9), ("y", 9)], &[])
                .starts_with("no machine has space for the volumes of a")
        );
        assert!(
            placed(&volumes, &[("x", 100), ("y", 9)], &[("a", "y")]).starts_with("y has no space")
        );
        assert!(
            placed(&volumes, &[("x", 100)], &[("c", "x")]).contains("no volumes from machine c")
        );
    }
}

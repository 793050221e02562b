//! Chooses the machine that receives each volume in a restore. Volumes that were on one machine stay together, because
//! a pod may need several of them, unless the caller asks for a machine for a single volume.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::format::{BackupManifest, Volume, VolumeKind};

/// The size of a replica's header.
const REPLICA_HEADER_BYTES: u64 = 1 << 20;
/// The most steps of the search for a distribution over one machine's disks.
const SEARCH_STEPS: usize = 100_000;

/// How a replicated volume gets its first replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FirstReplica {
    /// The restore writes the replica's file.
    Written,
    /// It is cloned from a temporary snapshot, on machines before 0.4.0.
    Cloned,
}

/// Free bytes for volumes, by machine and disk.
pub type FreeSpace = BTreeMap<String, BTreeMap<String, u64>>;

/// The target machine for the volumes of each old machine. An entry for a volume's handle takes precedence.
pub type Places = BTreeMap<String, String>;

#[must_use]
pub fn find_place<'a>(places: &'a Places, volume: &Volume) -> Option<&'a str> {
    places.get(&volume.handle).or_else(|| places.get(&volume.node)).map(String::as_str)
}

/// The reason why the volumes of a backup cannot be placed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    #[error("the backup has no volumes from machine {0}")]
    UnknownMachine(String),
    #[error("{0} is not a machine of this cluster that responds")]
    Unavailable(String),
    #[error(
        "no machine has space for the volumes of {old}, {mebibytes} MiB, on the disks they require"
    )]
    NoSpace { old: String, mebibytes: u64 },
    #[error(
        "{target} has no space for the volumes of {old}, {mebibytes} MiB, on the disks they require"
    )]
    NoSpaceOnTarget { target: String, old: String, mebibytes: u64 },
}

/// Maps each old machine that has volumes to a target machine: the one in `requested`, else the one with the same name,
/// else the one with the fewest assignments, so that volumes from different machines stay apart. Fails if a machine's
/// volumes do not fit.
pub fn place(
    root: &BackupManifest,
    mut capacities: FreeSpace,
    requested: &BTreeMap<String, String>,
    first_replica: FirstReplica,
) -> Result<BTreeMap<String, String>, PlacementError> {
    let mut groups = BTreeMap::<&str, Vec<&Volume>>::new();
    for volume in &root.volumes {
        let group =
            if requested.contains_key(&volume.handle) { &volume.handle } else { &volume.node };
        groups.entry(group).or_default().push(volume);
    }
    let is_known = |old: &str| {
        groups.contains_key(old) || root.volumes.iter().any(|volume| volume.node == old)
    };
    if let Some(unknown) = requested.keys().find(|old| !is_known(old)) {
        return Err(PlacementError::UnknownMachine(unknown.clone()));
    }
    let total_bytes = |volumes: &[&Volume]| {
        volumes
            .iter()
            .map(|volume| required_bytes(volume, first_replica))
            .fold(0, u64::saturating_add)
    };
    let mut groups = Vec::from_iter(groups);
    // Place the requested machines first, then those whose name exists again, and the largest first among equals.
    groups.sort_by_key(|(old, volumes)| {
        (
            !requested.contains_key(*old),
            !capacities.contains_key(*old),
            Reverse(total_bytes(volumes)),
        )
    });
    let mut places = BTreeMap::<String, String>::new();
    for (old, volumes) in groups {
        let target = requested.get(old);
        if let Some(target) = target.filter(|target| !capacities.contains_key(*target)) {
            return Err(PlacementError::Unavailable(target.clone()));
        }
        let allowed =
            capacities.iter().filter(|(name, _)| target.is_none_or(|target| target == *name));
        let fitting = allowed.filter_map(|(name, capacity)| {
            let mut remaining = capacity.clone();
            assign_disks(&mut remaining, &volumes, first_replica).map(|_| (name, remaining))
        });
        let best = fitting.min_by_key(|(name, remaining)| {
            let assignments = places.values().filter(|assigned| assigned == name).count();
            let remaining_bytes = remaining.values().copied().fold(0, u64::saturating_add);
            (*name != old, assignments, Reverse(remaining_bytes))
        });
        let Some((name, remaining)) = best else {
            let (old, mebibytes) = (old.to_owned(), total_bytes(&volumes) >> 20);
            return Err(match target.cloned() {
                Some(target) => PlacementError::NoSpaceOnTarget { target, old, mebibytes },
                None => PlacementError::NoSpace { old, mebibytes },
            });
        };
        let name = name.clone();
        capacities.insert(name.clone(), remaining);
        places.insert(old.to_owned(), name);
    }
    // A volume keeps its own entry only if it leaves the others of its machine.
    for volume in &root.volumes {
        if let Some(machine) = places.get(&volume.handle).cloned()
            && *places.entry(volume.node.clone()).or_insert_with(|| machine.clone()) == machine
        {
            places.remove(&volume.handle);
        }
    }
    Ok(places)
}

fn required_bytes(volume: &Volume, first_replica: FirstReplica) -> u64 {
    match (volume.sort, first_replica) {
        (VolumeKind::Local, _) => volume.bytes,
        (VolumeKind::Snapshot, _) => volume.data_bytes(),
        (VolumeKind::Replicated, FirstReplica::Written) => {
            volume.bytes.saturating_add(REPLICA_HEADER_BYTES)
        }
        (VolumeKind::Replicated, FirstReplica::Cloned) => {
            volume.bytes.saturating_add(volume.data_bytes())
        }
    }
}

/// Chooses a disk of one machine for each volume, by handle, and deducts the space. It backtracks, because volumes that
/// were created one by one may fit in only one way.
pub fn assign_disks(
    free: &mut BTreeMap<String, u64>,
    volumes: &[&Volume],
    first_replica: FirstReplica,
) -> Option<BTreeMap<String, String>> {
    let mut volumes: Vec<(&Volume, u64)> =
        volumes.iter().map(|volume| (*volume, required_bytes(volume, first_replica))).collect();
    // Place the volumes that name a disk first, and the largest first among equals.
    volumes.sort_by_key(|(volume, bytes)| (volume.disk.is_empty(), Reverse(*bytes)));
    // For each placed volume: its disk, and the disks that are left to try.
    let mut placed: Vec<(String, Vec<String>)> = Vec::new();
    let mut untried = None;
    for _ in 0..SEARCH_STEPS + volumes.len() {
        let Some(&(volume, bytes)) = volumes.get(placed.len()) else {
            return Some(
                volumes
                    .iter()
                    .zip(placed)
                    .map(|((volume, _), (disk, _))| (volume.handle.clone(), disk))
                    .collect(),
            );
        };
        let mut disks = untried.take().unwrap_or_else(|| list_fitting_disks(free, volume, bytes));
        if let Some(disk) = disks.pop() {
            free.insert(disk.clone(), free[&disk].saturating_sub(bytes));
            placed.push((disk, disks));
        } else {
            let (disk, others) = placed.pop()?;
            free.insert(disk.clone(), free[&disk].saturating_add(volumes[placed.len()].1));
            untried = Some(others);
        }
    }
    None
}

/// The disk with the most free space is last.
fn list_fitting_disks(free: &BTreeMap<String, u64>, volume: &Volume, bytes: u64) -> Vec<String> {
    let mut disks: Vec<String> = free
        .keys()
        .filter(|disk| free[*disk] >= bytes && ["", disk].contains(&volume.disk.as_str()))
        .cloned()
        .collect();
    disks.sort_by_key(|disk| free[disk]);
    disks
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
        match place(&root, capacities.collect(), &wished, FirstReplica::Written) {
            Ok(places) => {
                places.iter().map(|(old, new)| format!("{old}>{new}")).collect::<Vec<_>>().join(" ")
            }
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn volumes_that_filled_two_disks_fit_them_again() {
        let volume = |(handle, bytes): (&str, u64)| Volume {
            handle: handle.into(),
            bytes,
            ..Volume::default()
        };
        let volumes = [("a", 3), ("b", 3), ("c", 2), ("d", 2), ("e", 2)].map(volume);
        let assign = |second| {
            assign_disks(
                &mut [("x".into(), 6), ("y".into(), second)].into(),
                &volumes.each_ref(),
                FirstReplica::Written,
            )
        };
        assert_eq!(assign(6).unwrap().into_values().collect::<String>(), "yyxxx");
        assert_eq!(assign(5), None);
    }

    #[test]
    fn single_volume_can_leave_the_others_of_its_machine() {
        let volume = |handle: &str| Volume {
            handle: handle.into(),
            node: "a".into(),
            bytes: 5,
            ..Volume::default()
        };
        let root =
            BackupManifest { volumes: ["v", "w"].map(volume).into(), ..BackupManifest::default() };
        let space = ["x", "y"].map(|name| (name.to_owned(), [(String::new(), 6)].into()));
        let requested = [("v".into(), "x".into()), ("w".into(), "y".into())].into();
        let places = place(&root, space.into(), &requested, FirstReplica::Written).unwrap();
        assert_eq!(places, [("a".into(), "x".into()), ("w".into(), "y".into())].into());
        assert_eq!(
            root.volumes.iter().filter_map(|it| find_place(&places, it)).collect::<String>(),
            "xy"
        );
    }

    #[test]
    fn placement_keeps_volumes_together_or_apart_as_before_if_space_allows() {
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

//! STATE disk selection: a pure function of the disks' contents that decides which disk is safe to write.
//!
//! A disk is written only if it already has a partition of Podium's type, or if it is blank and is either named in the
//! machine config or the only disk. Blank means that both ends are zeroed; partition tables, boot sectors and nearly
//! all file systems have a signature there. Even a named disk is rejected if it is not blank, because device names can
//! change and data loss is permanent.

use std::path::PathBuf;

use podium_init::protocol::WipeScope;
use podium_init::slots::SectorSize;

use super::gpt::{ESP_TYPE, Partition, STATE_TYPE, Table, TableCopy};
use super::scan::partition_device;

/// STATE must hold at least the template's file system.
pub(crate) const STATE_BYTES_MIN: u64 = 512 << 20;
/// Growing by less than this is not worth a write.
const GROW_BYTES_MIN: u64 = 16 << 20;

/// The properties of a disk that selection depends on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Disk {
    /// Device path, such as `/dev/vda`.
    pub(crate) path: String,
    pub(crate) bytes: u64,
    pub(crate) sector_size: SectorSize,
    pub(crate) contents: Contents,
}

/// Classification of a disk's contents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Contents {
    /// Both ends are zero.
    Blank,
    /// A partition table, and which of its copies was intact.
    Partitioned(Table, TableCopy),
    /// Unrecognized data, with a short description.
    Foreign(String),
    /// Data that may be Podium's but cannot be read here, with the cause.
    Unreadable(String),
}

impl Disk {
    /// Whether the disk has STATE or is a data disk, or cannot be told from one. No config allows to wipe it.
    pub(crate) fn may_hold_podium_data(&self) -> bool {
        match &self.contents {
            Contents::Partitioned(table, _) => table.has_podium_data(),
            Contents::Unreadable(_) => true,
            Contents::Blank | Contents::Foreign(_) => false,
        }
    }

    pub(crate) fn find_esp(&self) -> Option<&Partition> {
        let Contents::Partitioned(table, _) = &self.contents else { return None };
        table.partitions.iter().find(|partition| partition.kind == ESP_TYPE)
    }
}

/// The device paths of a STATE partition and its disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StateLocation {
    pub(crate) disk: String,
    pub(crate) partition: PathBuf,
}

impl StateLocation {
    /// Returns the devices to wipe for a reset, in order.
    pub(crate) fn list_devices(&self, wipe: WipeScope) -> Vec<PathBuf> {
        let Self { disk, partition } = self.clone();
        match wipe {
            WipeScope::State => vec![partition],
            // Also wipe the first partition, because the next installation starts at the same offset.
            WipeScope::All => vec![partition, partition_device(&disk, 1), disk.into()],
        }
    }
}

impl Contents {
    /// Describes a disk that is not blank, for an error message.
    pub(crate) fn describe(&self) -> &str {
        match self {
            Self::Foreign(description) | Self::Unreadable(description) => description,
            Self::Partitioned(..) | Self::Blank => "it has partitions",
        }
    }
}

/// Result of STATE disk selection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// Use an existing STATE partition.
    Use {
        disk: String,
        /// Partition number.
        partition: u32,
        /// New last sector, if the partition should be grown first.
        grow_to: Option<u64>,
        /// Whether the table must be rewritten because its primary copy is damaged.
        repair: bool,
    },
    /// Create a partition table with STATE as the only partition.
    Make { disk: String },
    /// Write nothing.
    Refuse {
        /// Explanation that names the disks.
        reason: String,
    },
}

/// Selection inputs other than the disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DiskPreference<'a> {
    /// The disk named in the machine config.
    pub(crate) named: Option<&'a str>,
    /// The installed disk from which the machine was started, if that is known.
    pub(crate) booted: Option<&'a str>,
    /// True if a disk appeared after the first scan. No disk can then be assumed to be the only one, and the STATE disk
    /// may still be missing.
    pub(crate) has_late_disk: bool,
}

/// Selects the disk for STATE.
pub(crate) fn decide(disks: &[Disk], preference: DiskPreference<'_>) -> Decision {
    let named = preference.named;
    let with_state: Vec<ExistingState<'_>> = disks.iter().filter_map(state_partition).collect();
    let state_paths = paths(with_state.iter().map(|state| state.disk));
    let refuse = |reason: String| Decision::Refuse { reason };
    match (with_state.as_slice(), named.or(preference.booted)) {
        ([], None) if preference.has_late_disk => refuse(format!(
            "no disk has a STATE partition, and {} came late: name one as machine.state.disk",
            paths(disks.iter())
        )),
        ([], None) => make_on_only_disk(disks),
        ([], Some(named)) => make_on_named_disk(disks, named),
        ([only], None) => use_partition(only),
        (several, Some(named)) => match several.iter().find(|state| state.disk.path == named) {
            Some(state) => use_partition(state),
            None => refuse(format!("the config names {named}, but STATE is on {state_paths}")),
        },
        (_, None) => refuse(format!(
            "STATE is on more than one disk ({state_paths}): detach the disks of other machines, or name one as \
             machine.state.disk"
        )),
    }
}

/// Returns true if any disk has a STATE partition.
pub(crate) fn has_state(disks: &[Disk]) -> bool {
    disks.iter().any(|disk| state_partition(disk).is_some())
}

/// Whether another machine's system disk may be attached.
pub(crate) fn has_several_states(disks: &[Disk]) -> bool {
    disks.iter().filter_map(state_partition).count() > 1
}

/// Returns the only disk that has both STATE and the partition with this UUID. Copies of one disk image share it.
pub(crate) fn find_disk_with_state<'a>(disks: &'a [Disk], partition_id: &str) -> Option<&'a Disk> {
    let mut matching = disks.iter().filter_map(state_partition).filter(|state| {
        state.table.partitions.iter().any(|partition| partition.id.to_string() == partition_id)
    });
    let only = matching.next()?;
    matching.next().is_none().then_some(only.disk)
}

/// Returns the disk's STATE if Podium can also boot from that disk.
pub(crate) fn find_installation(disk: &Disk) -> Option<StateLocation> {
    disk.find_esp()?;
    let partition = partition_device(&disk.path, state_partition(disk)?.number);
    Some(StateLocation { disk: disk.path.clone(), partition })
}

/// A STATE partition and the disk that it is on.
struct ExistingState<'a> {
    disk: &'a Disk,
    table: &'a Table,
    number: u32,
}

/// The disk's STATE partition, if it has one.
fn state_partition(disk: &Disk) -> Option<ExistingState<'_>> {
    let Contents::Partitioned(table, _) = &disk.contents else { return None };
    let partition = table.partitions.iter().find(|partition| partition.kind == STATE_TYPE)?;
    Some(ExistingState { disk, table, number: partition.number })
}

/// Uses an existing STATE partition, growing it to the end of the disk if it is the last partition.
fn use_partition(state: &ExistingState<'_>) -> Decision {
    let ExistingState { disk, table, number } = *state;
    let repair = matches!(disk.contents, Contents::Partitioned(_, TableCopy::Backup));
    let grow_to = find_grown_end(table, number, disk.bytes);
    Decision::Use { disk: disk.path.clone(), partition: number, grow_to, repair }
}

/// Returns the new last sector of a partition, if it is the disk's last one and enough free space follows it.
pub(super) fn find_grown_end(table: &Table, number: u32, disk_bytes: u64) -> Option<u64> {
    let last = table.partitions.iter().max_by_key(|partition| partition.last)?;
    let (_, usable_end) = table.free_end(disk_bytes);
    let free_bytes = table.sector_size.offset(usable_end.saturating_sub(last.last));
    (last.number == number && free_bytes >= GROW_BYTES_MIN).then_some(usable_end)
}

fn make_on_only_disk(disks: &[Disk]) -> Decision {
    match disks {
        [] => Decision::Refuse { reason: "the machine has no disk".to_owned() },
        [only] => make_if_blank(only, ""),
        many => Decision::Refuse {
            reason: format!(
                "no disk has a STATE partition, and there is more than one ({}): name one as machine.state.disk",
                paths(many.iter())
            ),
        },
    }
}

fn make_on_named_disk(disks: &[Disk], named: &str) -> Decision {
    match disks.iter().find(|disk| disk.path == named) {
        Some(disk) => make_if_blank(disk, "the config names it, but "),
        None => {
            let present =
                if disks.is_empty() { "there is none".to_owned() } else { paths(disks.iter()) };
            Decision::Refuse {
                reason: format!(
                    "the config names {named}, which is not a disk of this machine ({present})"
                ),
            }
        }
    }
}

/// Decides to create STATE on a disk if it is blank and large enough. `reason_prefix` starts the explanation of why a
/// disk with contents is refused.
fn make_if_blank(disk: &Disk, reason_prefix: &str) -> Decision {
    let path = &disk.path;
    match &disk.contents {
        Contents::Blank if disk.bytes >= STATE_BYTES_MIN + (2 << 20) => {
            Decision::Make { disk: path.clone() }
        }
        Contents::Blank => {
            let mib = disk.bytes >> 20;
            Decision::Refuse {
                reason: format!(
                    "{path} is too small for STATE: {mib} MiB, at least 514 are needed"
                ),
            }
        }
        Contents::Partitioned(..) => Decision::Refuse {
            reason: format!(
                "{path} is left alone: {reason_prefix}it has partitions and none is STATE"
            ),
        },
        Contents::Foreign(description) | Contents::Unreadable(description) => Decision::Refuse {
            reason: format!(
                "{path} is left alone: {reason_prefix}it holds data ({description}); STATE is made on blank disks only"
            ),
        },
    }
}

fn paths<'a>(disks: impl Iterator<Item = &'a Disk>) -> String {
    disks.map(|disk| disk.path.as_str()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
pub(crate) mod fixtures {
    use super::super::gpt::Guid;
    use super::super::partition_table;
    use super::*;

    pub(crate) fn blank(path: &str) -> Disk {
        let sector_size = SectorSize::Bytes512;
        Disk { path: path.to_owned(), bytes: 4 << 30, sector_size, contents: Contents::Blank }
    }

    pub(crate) fn with_partitions(path: &str, kinds: &[Guid]) -> Disk {
        let disk = blank(path);
        let partitions: Vec<_> = kinds.iter().map(|kind| (*kind, "name", Some(1 << 30))).collect();
        let table = partition_table::new(disk.sector_size, disk.bytes, &partitions).unwrap();
        Disk { contents: Contents::Partitioned(table, TableCopy::Primary), ..disk }
    }
}

#[cfg(test)]
mod tests {
    use super::super::gpt::Guid;
    use super::*;

    const GIB: u64 = 1 << 21;

    fn disk(path: &str, contents: Contents) -> Disk {
        Disk { path: path.to_owned(), bytes: 4 << 30, sector_size: SectorSize::Bytes512, contents }
    }

    fn partitioned(kinds: &[(Guid, u64, u64)]) -> Contents {
        let partitions = kinds.iter().zip(1..).map(|((kind, first, last), number)| Partition {
            number,
            kind: *kind,
            id: Guid::default(),
            first: *first,
            last: *last,
            attributes: 0,
            name: Vec::new(),
        });
        Contents::Partitioned(
            Table {
                sector_size: SectorSize::Bytes512,
                disk: Guid::default(),
                partitions: partitions.collect(),
            },
            TableCopy::Primary,
        )
    }

    /// Returns the decision for the first scan of a boot.
    fn boot(disks: &[Disk], named: Option<&str>) -> Decision {
        decide(disks, DiskPreference { named, booted: None, has_late_disk: false })
    }

    #[test]
    fn boot_disk_wins_over_another_installation_unless_that_is_its_copy() {
        let install = |path| fixtures::with_partitions(path, &[ESP_TYPE, STATE_TYPE]);
        let [other, own] = ["/dev/sda", "/dev/sdb"].map(install);
        let id = own.find_esp().unwrap().id.to_string();
        let disks = [other, own.clone()];
        let booted = find_disk_with_state(&disks, &id).map(|disk| disk.path.as_str());
        let decision = decide(&disks, DiskPreference { named: None, booted, has_late_disk: false });
        assert!(matches!(decision, Decision::Use { disk, .. } if disk == "/dev/sdb"));
        let copy = Disk { path: "/dev/sdc".to_owned(), ..own.clone() };
        assert_eq!(find_disk_with_state(&[own, copy], &id), None);
    }

    fn foreign() -> Contents {
        Contents::Foreign("a boot sector".to_owned())
    }

    fn refused(decision: Decision) -> String {
        match decision {
            Decision::Refuse { reason } => reason,
            other => panic!("nothing should be written, but {other:?}"),
        }
    }

    #[test]
    fn single_blank_disk_is_selected() {
        let decision = boot(&[disk("/dev/vda", Contents::Blank)], None);
        assert_eq!(decision, Decision::Make { disk: "/dev/vda".to_owned() });
    }

    #[test]
    fn single_disk_with_data_is_not_selected() {
        let reason = refused(boot(&[disk("/dev/vda", foreign())], None));
        assert_eq!(
            reason,
            "/dev/vda is left alone: it holds data (a boot sector); STATE is made on blank disks only"
        );
        refused(boot(&[disk("/dev/vda", partitioned(&[(ESP_TYPE, 2048, 4095)]))], None));
    }

    #[test]
    fn two_blank_disks_require_explicit_choice() {
        let disks = [disk("/dev/vda", Contents::Blank), disk("/dev/vdb", Contents::Blank)];
        let reason = refused(boot(&disks, None));
        assert!(reason.contains("/dev/vda, /dev/vdb"), "{reason}");
        assert_eq!(boot(&disks, Some("/dev/vdb")), Decision::Make { disk: "/dev/vdb".to_owned() });
    }

    #[test]
    fn named_disk_with_data_is_not_selected() {
        let disks = [disk("/dev/vda", foreign()), disk("/dev/vdb", Contents::Blank)];
        let reason = refused(boot(&disks, Some("/dev/vda")));
        assert!(
            reason.starts_with("/dev/vda is left alone: the config names it, but it holds data"),
            "{reason}"
        );
    }

    #[test]
    fn missing_named_disk_is_reported() {
        let reason = refused(boot(&[disk("/dev/vda", Contents::Blank)], Some("/dev/sda")));
        assert_eq!(
            reason,
            "the config names /dev/sda, which is not a disk of this machine (/dev/vda)"
        );
    }

    #[test]
    fn state_is_found_next_to_a_foreign_disk_and_grown() {
        let state = partitioned(&[(ESP_TYPE, 2048, 264_191), (STATE_TYPE, 264_192, 1_312_767)]);
        let disks = [disk("/dev/vda", foreign()), disk("/dev/vdb", state)];
        let Decision::Use { disk, partition: 2, grow_to: Some(last), repair: false } =
            boot(&disks, None)
        else {
            panic!("STATE is there");
        };
        assert_eq!(disk, "/dev/vdb");
        assert!(last < 4 * GIB && last > 4 * GIB - 4096);
    }

    #[test]
    fn state_does_not_grow_into_following_partition() {
        let state = partitioned(&[(STATE_TYPE, 2048, GIB), (ESP_TYPE, GIB + 1, 2 * GIB)]);
        let expected = Decision::Use {
            disk: "/dev/vda".to_owned(),
            partition: 1,
            grow_to: None,
            repair: false,
        };
        assert_eq!(boot(&[disk("/dev/vda", state)], None), expected);
    }

    #[test]
    fn state_filling_disk_is_not_grown() {
        let whole = partitioned(&[(STATE_TYPE, 2048, 4 * GIB - 2049)]);
        let expected = Decision::Use {
            disk: "/dev/vda".to_owned(),
            partition: 1,
            grow_to: None,
            repair: false,
        };
        assert_eq!(boot(&[disk("/dev/vda", whole)], None), expected);
    }

    #[test]
    fn damaged_primary_table_is_repaired() {
        let Contents::Partitioned(table, _) = partitioned(&[(STATE_TYPE, 2048, 4 * GIB - 2049)])
        else {
            panic!("a table");
        };
        let damaged = disk("/dev/vda", Contents::Partitioned(table, TableCopy::Backup));
        assert!(matches!(
            boot(&[damaged], None),
            Decision::Use { repair: true, grow_to: None, .. }
        ));
    }

    #[test]
    fn two_state_partitions_require_explicit_choice() {
        let state = || partitioned(&[(STATE_TYPE, 2048, 4 * GIB - 2049)]);
        let disks = [disk("/dev/vda", state()), disk("/dev/vdb", state())];
        refused(boot(&disks, None));
        assert!(
            matches!(boot(&disks, Some("/dev/vdb")), Decision::Use { disk, .. } if disk == "/dev/vdb")
        );
        refused(boot(&disks, Some("/dev/vdc")));
    }

    #[test]
    fn late_disk_is_selected_only_if_named_or_has_state() {
        let blank = [disk("/dev/sda", Contents::Blank)];
        let late = |named| DiskPreference { named, booted: None, has_late_disk: true };
        let reason = refused(decide(&blank, late(None)));
        assert!(reason.contains("/dev/sda came late"), "{reason}");
        assert_eq!(
            decide(&blank, late(Some("/dev/sda"))),
            Decision::Make { disk: "/dev/sda".to_owned() }
        );
        let state = [disk("/dev/sda", partitioned(&[(STATE_TYPE, 2048, 4 * GIB - 2049)]))];
        assert!(matches!(decide(&state, late(None)), Decision::Use { .. }));
    }

    #[test]
    fn undersized_disk_is_rejected() {
        let small = Disk { bytes: 100 << 20, ..disk("/dev/vda", Contents::Blank) };
        assert_eq!(
            refused(boot(&[small], None)),
            "/dev/vda is too small for STATE: 100 MiB, at least 514 are needed"
        );
    }
}

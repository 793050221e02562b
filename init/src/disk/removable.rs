//! Rule for a USB stick or card that holds a disk image.
//!
//! A removable disk is never partitioned, so it is no target for the installer or for a data disk. It is used only if
//! it already has a STATE partition and no fixed disk has one. A stick that is left in an installed machine therefore
//! changes neither its STATE nor its config.

use std::slice;

use super::selection::{Disk, has_state};

/// Adds to the `fixed` disks those removable ones that the machine may run from. An installed machine does not read
/// them.
pub(super) fn add_system_disks(
    mut fixed: Vec<Disk>,
    read_removable: impl FnOnce() -> Vec<Disk>,
) -> Vec<Disk> {
    if !has_state(&fixed) {
        fixed.extend(read_removable().into_iter().filter(|disk| has_state(slice::from_ref(disk))));
    }
    fixed
}

#[cfg(test)]
mod tests {
    use podium_init::slots::SectorSize;

    use super::*;
    use crate::disk::gpt::{ESP_TYPE, Guid, STATE_TYPE, TableCopy};
    use crate::disk::partition_table;
    use crate::disk::selection::Contents;

    fn disk(path: &str, partition_type: Option<Guid>) -> Disk {
        let (bytes, sector_size) = (8 << 30, SectorSize::Bytes512);
        let contents = partition_type.map_or(Contents::Blank, |kind| {
            let table = partition_table::new(sector_size, bytes, &[(kind, "", None)]).unwrap();
            Contents::Partitioned(table, TableCopy::Primary)
        });
        Disk { path: path.to_owned(), bytes, sector_size, contents }
    }

    #[test]
    fn removable_disk_is_used_only_for_a_state_that_no_fixed_disk_has() {
        let list = |partition_type| -> Vec<String> {
            let removable = vec![
                disk("blank", None),
                disk("other", Some(ESP_TYPE)),
                disk("image", Some(STATE_TYPE)),
            ];
            let disks = add_system_disks(vec![disk("fixed", partition_type)], || removable);
            disks.into_iter().map(|disk| disk.path).collect()
        };
        assert_eq!(list(None), ["fixed", "image"]);
        assert_eq!(list(Some(ESP_TYPE)), ["fixed", "image"]);
        assert_eq!(list(Some(STATE_TYPE)), ["fixed"]);
    }
}

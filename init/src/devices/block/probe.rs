//! One read of a device's signature and partition table (the counterpart of udev's `blkid` builtin).

use std::io;
use std::path::{Path, PathBuf};

use super::description::Description;
use super::partitions;
use super::reader::Reader;
use super::signatures::{self, Signature};
use super::sysfs::{self, BlockDevice};

#[derive(Debug)]
pub(super) struct Probe {
    pub(super) id: u64,
    /// The device's kernel name.
    pub(super) name: String,
    pub(super) node: PathBuf,
    sysfs_directory: PathBuf,
    /// The node of a partition's disk, or else `node`.
    disk_node: PathBuf,
}

impl Probe {
    pub(super) fn new(id: u64, device: &BlockDevice, dev: &Path) -> Self {
        Self {
            id,
            name: device.name(),
            node: dev.join(device.node()),
            sysfs_directory: device.directory.clone(),
            disk_node: dev.join(sysfs::node_of(sysfs::find_disk(&device.directory))),
        }
    }

    /// Blocks for as long as the device does.
    pub(super) fn run(&self) -> io::Result<Description> {
        let device = Reader::open(&self.node, sysfs::read_bytes(&self.sysfs_directory))?;
        let signature = signatures::find(&device)?;
        drop(device);
        let partition_number = sysfs::read_partition_number(&self.sysfs_directory);
        let has_boot_sector = signature.as_ref().is_some_and(Signature::has_boot_sector);
        let mut description = signature.map(|found| found.describe()).unwrap_or_default();
        if partition_number.is_some() || !has_boot_sector {
            description.merge(self.describe_partition_table(partition_number)?);
        }
        Ok(description)
    }

    fn describe_partition_table(&self, partition_number: Option<u32>) -> io::Result<Description> {
        let directory = sysfs::find_disk(&self.sysfs_directory);
        let disk = Reader::open(&self.disk_node, sysfs::read_bytes(directory))?;
        let sector_bytes = sysfs::read(directory, "queue/logical_block_size").parse();
        partitions::describe(&disk, sector_bytes.unwrap_or_default(), partition_number)
    }
}

//! Offline access to the boot slots on a machine's disk.

use std::io::Write as _;

use anyhow::{Context as _, ensure};
use podium_image::disk::ESP_START;
use podium_init::os_image::OsVersion;
use podium_init::slots::{BootCounter, Partition, Rename};

use super::Vm;

impl Vm {
    /// Stages an OS image in a boot slot, to be tried at the next boot. The machine must be off.
    pub fn put(
        &mut self,
        version: OsVersion,
        image: &[u8],
        tries: BootCounter,
    ) -> anyhow::Result<()> {
        let mut file = tempfile::tempfile()?;
        file.write_all(image)?;
        let mut partition = self.slots()?;
        let image = partition.stage(version, &file)?;
        Ok(partition.rename(&[Rename { image, tries: Some(tries) }])?)
    }

    /// Marks a version as successfully booted, so that it is a rollback target. The machine must be off.
    pub fn bless(&mut self, version: OsVersion) -> anyhow::Result<()> {
        let mut partition = self.slots()?;
        let slot = partition.slots().iter().find(|slot| slot.image.version == version);
        let image = slot.with_context(|| format!("no slot has version {version}"))?.image;
        Ok(partition.rename(&[Rename { image, tries: None }])?)
    }

    fn slots(&mut self) -> anyhow::Result<Partition> {
        ensure!(!self.is_on(), "{} is on", self.name());
        Ok(Partition::open_inside(&self.disk(), ESP_START)?)
    }
}

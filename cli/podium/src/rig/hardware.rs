//! The options of `podium up` that vary the virtual hardware of its machines.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, ValueEnum};
use podium_init::slots::SectorSize;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::links::parse_machine;
use podium_local_cluster::vm::{Bus, Serial, VirtualHardware};

use crate::duration;

pub(crate) const HEADING: &str = "Virtual hardware";

/// Virtual hardware options. Except for the image, they apply to every machine.
#[derive(Debug, Args, Clone, PartialEq, Eq)]
#[command(next_help_heading = HEADING)]
pub(super) struct Hardware {
    /// Boot one machine from another OS image directory, such as n3=image-arm64. The image determines the architecture. Repeatable.
    #[arg(long = "machine-image", value_name = "MACHINE=FOLDER", value_parser = machine_image)]
    machine_images: Vec<(u16, PathBuf)>,
    /// Omit the serial port. The machines then have no console log.
    #[arg(long)]
    no_serial: bool,
    /// Number of NICs. Only one has a cable.
    #[arg(long, default_value_t = 1)]
    nics: u8,
    /// Position of the NIC that has the cable, counted from 1.
    #[arg(long, value_name = "POSITION", default_value_t = 1)]
    connected_nic: u8,
    /// Add a first NIC that leads to a management controller, whose DHCP server gives every machine the same address.
    #[arg(long)]
    management_nic: bool,
    /// Drop each machine's frames for this long after its first one, as a switch with spanning tree does.
    #[arg(long, value_name = "DURATION", default_value = "0", hide_default_value = true)]
    #[arg(value_parser = duration::parse_with_default_unit(duration::SECOND, 0..=120))]
    forward_delay: Duration,
    /// Bus of the disk; virtio by default. USB needs an image built with `--hardware metal`.
    #[arg(long, value_name = "BUS", requires = "uefi")]
    disk_bus: Option<DiskBus>,
    /// Logical sector size of the disk: 512 or 4096.
    #[arg(long, value_name = "BYTES", default_value_t)]
    sector_size: SectorSize,
    /// Fill the unwritten parts of a new disk with random bytes, as on an encrypted cloud volume. Takes 800 MiB per machine.
    #[arg(long, requires = "uefi")]
    random_disk: bool,
    /// Limit the disk to this many requests per second.
    #[arg(long, value_name = "IOPS", value_parser = clap::value_parser!(u32).range(1..))]
    disk_iops: Option<u32>,
    /// Start the hardware clocks at this UTC time, such as 1970-01-01 or 2040-01-31T12:00:00.
    #[arg(long, value_name = "TIME", value_parser = clock)]
    clock: Option<String>,
    /// Add the virtio-serial port of the QEMU guest agent.
    #[arg(long)]
    guest_agent: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum DiskBus {
    Virtio,
    Scsi,
    Sata,
    Nvme,
    Usb,
}

impl Hardware {
    pub(super) fn apply(&self, options: ClusterOptions) -> ClusterOptions {
        let board = VirtualHardware {
            serial: if self.no_serial { Serial::None } else { Serial::File },
            nics: self.nics,
            connected_nic: self.connected_nic,
            management_nic: self.management_nic,
            bus: match self.disk_bus {
                None | Some(DiskBus::Virtio) => Bus::Virtio,
                Some(DiskBus::Scsi) => Bus::Scsi,
                Some(DiskBus::Sata) => Bus::Sata,
                Some(DiskBus::Nvme) => Bus::Nvme,
                Some(DiskBus::Usb) => Bus::Usb,
            },
            sector_size: self.sector_size,
            random_disk: self.random_disk,
            disk_iops: self.disk_iops,
            guest_agent: self.guest_agent,
            ..VirtualHardware::default()
        };
        let machine_images = self.machine_images.clone();
        let clock = self.clock.clone();
        let forward_delay = self.forward_delay;
        ClusterOptions { machine_images, hardware: board, clock, forward_delay, ..options }
    }
}

fn machine_image(text: &str) -> anyhow::Result<(u16, PathBuf)> {
    let (machine, folder) =
        text.split_once('=').context("expected MACHINE=FOLDER, such as n3=image-arm64")?;
    Ok((parse_machine(machine)?, folder.into()))
}

/// Parses a date or a time into the format of QEMU's `-rtc`.
fn clock(text: &str) -> anyhow::Result<String> {
    let time = text.trim_end_matches('Z').parse::<jiff::civil::DateTime>().ok();
    let time = time.filter(|time| time.year() >= 1970);
    let time = time.context("expected a UTC time from 1970 on, such as 2040-01-31T12:00:00")?;
    Ok(time.strftime("%Y-%m-%dT%H:%M:%S").to_string())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Up {
        #[arg(long)]
        uefi: bool,
        #[command(flatten)]
        hardware: Hardware,
    }

    #[test]
    fn machine_image_and_clock_are_parsed() {
        let line = "up --uefi --machine-image n3=a=b --no-serial --nics 3 --connected-nic 2 --management-nic --disk-bus nvme \
                    --sector-size 4K --random-disk --disk-iops 50 --clock 1970-01-01 --guest-agent --forward-delay 30s";
        let given = Up::parse_from(line.split_whitespace()).hardware;
        assert_eq!(given.machine_images, [(2, "a=b".into())]);
        assert_eq!(given.clock.as_deref(), Some("1970-01-01T00:00:00"));
    }

    #[test]
    fn invalid_value_is_rejected_with_its_flag() {
        for (flag, value) in
            [("--sector-size", "520"), ("--clock", "today"), ("--machine-image", "n3")]
        {
            let error = Up::try_parse_from(["up", flag, value]).expect_err(flag).to_string();
            assert!(error.contains(flag), "{error}");
        }
    }
}

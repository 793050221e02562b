//! A finished image in the forms that others take: a medium that installs it, and disks for hypervisors and clouds.

use std::fs::{self, File};
use std::io::Cursor;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};

use crate::disk::{self, EspFiles};
use crate::host_tools;

/// When every medium says that it was made: 2020-01-01.
const ISO_SECONDS: &str = "1577836800";

/// A disk as somebody wants it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Every byte: for `dd`, and for Amazon's importer.
    Raw,
    /// KVM, Proxmox, OpenStack.
    Qcow2,
    /// Azure and Hyper-V: a VHD of fixed size.
    Vhd,
    /// VMware: a VMDK for streaming.
    Vmdk,
    /// Google's importer: `disk.raw` in a tar file.
    Gce,
}

/// Writes the raw disk image in another form. Importers want whole gibibytes; STATE grows to the end at the first boot.
///
/// # Errors
/// The size is too small, a program is missing, or a file cannot be written.
pub fn disk(
    raw: &Path,
    (format, gibibytes): (Format, u64),
    config: Option<&str>,
    out: &Path,
) -> anyhow::Result<()> {
    let bytes = gibibytes.saturating_mul(1 << 30);
    ensure!(bytes >= fs::metadata(raw)?.len(), "{gibibytes} GiB are less than the image has");
    let machine = config.map(podium_init::config::decode).transpose()?.map(|it| it.machine);
    ensure!(
        machine.is_none_or(|it| it.encryption.is_none()),
        "machine.state.encryption: the config would lie beside STATE for all to read; give it as user data, or by `podium machine setup`"
    );
    let folder = tempfile::tempdir_in(out.parent().unwrap_or(Path::new(".")))?;
    let copy = folder.path().join("disk.raw");
    host_tools::copy_sparse(raw, &copy)?;
    File::options().write(true).open(&copy)?.set_len(bytes)?;
    config.map(|config| disk::put_config(&copy, config)).transpose()?;
    let convert = |options: &[&str]| {
        let mut command = Command::new("qemu-img");
        command.args(["convert", "-f", "raw", "-O"]).args(options).args([&copy, out]);
        host_tools::run("qemu-utils", &mut command)
    };
    match format {
        Format::Raw => fs::rename(&copy, out).with_context(|| out.display().to_string()),
        Format::Qcow2 => convert(&["qcow2"]),
        Format::Vhd => convert(&["vpc", "-o", "subformat=fixed,force_size=on"]),
        Format::Vmdk => convert(&["vmdk", "-o", "subformat=streamOptimized"]),
        Format::Gce => {
            let mut command = Command::new("tar");
            command.args(host_tools::TAR_ALIKE);
            command.args(["--format=oldgnu", "-Sczf"]).arg(out).arg("-C").arg(folder.path());
            host_tools::run("tar", command.arg("disk.raw"))
        }
    }
}

/// Writes a medium that boots the image, as a CD or from a stick. `init` knows it by its label, and finds `podium.efi` and
/// `config.yaml` on it. `enrolment`: files that the firmware's menu is to find, too.
///
/// # Errors
/// xorriso is missing, or a file cannot be written.
pub fn iso(
    uki: &[u8],
    config: Option<&str>,
    enrolment: &[(String, Vec<u8>)],
    out: &Path,
) -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let (root, boot) = (folder.path().join("root"), folder.path().join("boot"));
    fs::create_dir(&root)?;
    fs::write(root.join("podium.efi"), uki)?;
    config.map(|config| fs::write(root.join("config.yaml"), config)).transpose()?;

    // Firmware reads FAT alone. With one image there is nothing for a boot manager to choose.
    let keys = enrolment.iter().map(|(name, bytes)| (format!("keys/{name}"), bytes.as_slice()));
    let files: EspFiles<'_> = keys.chain([(disk::LOADER.to_owned(), uki)]).collect();
    let mut fat = Cursor::new(vec![0; (uki.len() + (2 << 20)).next_multiple_of(1 << 20)]);
    disk::fill(&mut fat, fatfs::FormatVolumeOptions::new(), &files)?;
    fs::write(&boot, fat.into_inner())?;

    let mut command = Command::new("xorriso");
    command.args(["-as", "mkisofs", "-quiet", "-rock", "-volid", "PODIUM", "-output"]).arg(out);
    // The same bytes whoever makes it, and whenever: its ids follow from its time.
    command.env("SOURCE_DATE_EPOCH", ISO_SECONDS).env("TZ", "UTC");
    command.arg("--set_all_file_dates").arg(format!("={ISO_SECONDS}"));
    command.args(["-uid", "0", "-gid", "0", "-file-mode", "0644", "-dir-mode", "0755"]);
    // A CD cannot say the size of so large a boot image. Firmware then takes the rest of the volume, which so includes the partition.
    command.args(["-partition_offset", "16"]);
    command.args(["-append_partition", "2", "0xef"]).arg(&boot).arg("-appended_part_as_gpt");
    command.args(["-e", "--interval:appended_partition_2:all::", "-no-emul-boot"]).arg(&root);
    host_tools::run("xorriso", &mut command)
}

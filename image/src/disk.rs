//! Disk image writer: a GPT with an EFI system partition (ESP, FAT32) and an empty STATE partition, and on amd64 a BIOS
//! boot partition.
//!
//! `init` finds the ESP by its standard type GUID and STATE by [`STATE_TYPE`]. STATE holds only the mark
//! [`UNFORMATTED`]; `init` formats it and grows it to the end of the real disk. All GUIDs derive from a hash of the
//! UKI, so builds are reproducible and different versions get different GUIDs.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Cursor, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use podium_init::Architecture;
use podium_init::ext4::UNFORMATTED;
use podium_init::os_image::OsVersion;
pub use podium_init::slots::SectorSize;
use podium_init::slots::{BootCounter, file_name, grub, loader_path};
use sha2::{Digest, Sha256};

use crate::ext4_template;

/// The EFI system partition's type (UEFI 2.10, table 5.7).
pub const ESP_TYPE: &str = "C12A7328-F81F-11D2-BA4B-00A0C93EC93B";
/// Type GUID by which `init` finds the STATE partition.
pub const STATE_TYPE: &str = "706F6469-756D-4E5F-8374-617465000000";
/// Human-readable name of the STATE partition.
pub const STATE_NAME: &str = "PODIUM-STATE";

const BIOS_BOOT_TYPE: &str = "21686148-6449-6E6F-744E-656564454649";
const MIB: u64 = 1 << 20;
const SETTINGS: &str = "loader/loader.conf";
/// Minimum FAT cluster size. A directory holds 32 entries before the firmware, which renames files for boot counting,
/// has to extend it.
const CLUSTER_BYTES: u32 = 1024;
/// Minimum ESP size with 4096-byte sectors, because FAT32 has at least 65,525 clusters.
const ESP_4096_BYTES_MIN: u64 = 264 * MIB;
/// Minimum size for the ext4 template. On a real disk, STATE grows to fill the remaining space.
const STATE_BYTES: u64 = 512 * MIB;
/// Offset of the EFI system partition: after the partition table, and 1 MiB-aligned like every partition.
pub const ESP_START: u64 = MIB;

/// Error creating a disk image.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// The file could not be written.
    #[error("writing the disk image")]
    Io(#[from] io::Error),
    #[error("writing the partition table")]
    Gpt(#[source] gpt::GptError),
    /// A GUID constant in this file is invalid, which is a bug.
    #[error("{0:?} is not a valid GUID")]
    Guid(String),
    /// The ESP would have no space for an upgrade.
    #[error(
        "the image ({file} bytes) leaves only {free} bytes free on the EFI system partition: upgrades need space for \
         two more images, the other slot and a temporary copy"
    )]
    Room {
        /// Size of the largest file.
        file: u64,
        /// Free bytes after writing all files.
        free: u64,
    },
}

/// ESP files by path. Parent directories are created as needed; a path that ends in `/` is an empty directory.
pub type EspFiles<'a> = BTreeMap<String, &'a [u8]>;

/// Returns the files of an ESP that boots `uki` through systemd-boot. The image has a boot counter, so that every
/// installation reveals whether boot counting works on its firmware.
pub fn esp_files<'a>(
    architecture: Architecture,
    version: OsVersion,
    uki: &'a [u8],
    boot_manager: &'a [u8],
) -> EspFiles<'a> {
    let mut files = loader_files(architecture, boot_manager);
    files.insert(format!("EFI/Linux/{}", file_name(version, Some(BootCounter::NEW))), uki);
    files
}

/// Returns the ESP's boot manager files, without an OS image.
fn loader_files(architecture: Architecture, boot_manager: &[u8]) -> EspFiles<'_> {
    BTreeMap::from([
        (loader_path(architecture), boot_manager),
        ("EFI/Linux/".to_owned(), [].as_slice()),
        // No menu, no editor, no default: the newest entry with tries left boots at once.
        (SETTINGS.to_owned(), b"timeout 0\neditor no\n"),
    ])
}

/// Returns the files with which the boot manager enrolls Secure Boot keys in firmware that has none: from its menu, or
/// automatically if `is_automatic` is set.
pub(crate) fn enrolment_files(keys: &[(String, Vec<u8>)], is_automatic: bool) -> EspFiles<'_> {
    let forced = b"timeout 0\neditor no\nsecure-boot-enroll force\n".as_slice();
    let settings = is_automatic.then(|| (SETTINGS.to_owned(), forced));
    let key_files =
        keys.iter().map(|(name, bytes)| (format!("loader/keys/auto/{name}"), bytes.as_slice()));
    key_files.chain(settings).collect()
}

/// Returns the installer's ESP templates, one for each sector size, by path in the initramfs.
pub(crate) fn esp_templates(
    architecture: Architecture,
    boot_manager: &[u8],
    enrolment: &EspFiles<'_>,
    esp_bytes: u64,
) -> Result<Vec<(String, Vec<u8>)>, DiskError> {
    let mut files = loader_files(architecture, boot_manager);
    files.extend(enrolment.clone());
    let template = |sector_size: SectorSize| {
        let esp = build_esp(&files, &[1; 32], esp_bytes, sector_size)?;
        let path = sector_size.esp_template().trim_start_matches('/');
        Ok((path.to_owned(), ext4_template::pack(&esp)))
    };
    SectorSize::ALL.into_iter().map(template).collect()
}

/// Writes the disk image to `path` as a sparse file, for a disk with 512-byte sectors.
pub fn write(path: &Path, files: &EspFiles<'_>, esp_bytes: u64) -> Result<(), DiskError> {
    write_for(SectorSize::Bytes512, path, files, esp_bytes)
}

/// Makes a disk image bootable by BIOS.
pub(crate) fn add_bios_loader(path: &Path, loader: &[u8]) -> Result<(), DiskError> {
    let mut table = gpt::GptConfig::new().writable(true).open(path).map_err(DiskError::Gpt)?;
    let id = guid(&Sha256::digest(table.guid()).into(), "bios");
    let sectors = grub::CORE_LAST_SECTOR + 1 - grub::CORE_FIRST_SECTOR;
    let name = grub::CORE_PARTITION_NAME;
    let mut partitions = table.partitions().clone();
    partitions.insert(3, partition(BIOS_BOOT_TYPE, id, name, grub::CORE_FIRST_SECTOR, sectors)?);
    table.update_partitions(partitions).map_err(DiskError::Gpt)?;
    let file = table.write().map_err(DiskError::Gpt)?;
    Ok(grub::write_loader(&file, loader)?)
}

/// Writes a disk image with the same ESP files as `from`, for a disk with this sector size. STATE and the BIOS loader
/// are not copied.
pub fn convert(from: &Path, to: &Path, sector_size: SectorSize) -> Result<(), DiskError> {
    let esp_bytes = open_esp(File::open(from)?)?.seek(SeekFrom::End(0))?;
    let source_files = read_esp(from)?;
    let mut files = EspFiles::new();
    for (path, bytes) in &source_files {
        let unreadable = || io::Error::other(format!("cannot read {path} in {}", from.display()));
        let bytes = bytes.as_deref().ok_or_else(unreadable)?;
        files.insert(path.trim_start_matches('/').to_owned(), bytes);
    }
    write_for(sector_size, to, &files, esp_bytes)
}

/// Returns the sector size that a disk image's partition table was written for, or `None` if it has no table.
pub fn sector_size_of(disk: &File) -> Option<SectorSize> {
    SectorSize::ALL.into_iter().find(|size| {
        let mut signature = [0; 8];
        disk.read_exact_at(&mut signature, size.bytes()).is_ok() && signature == *b"EFI PART"
    })
}

/// Writes a sparse disk image with a GPT, an ESP that holds `files`, and an unformatted STATE partition.
fn write_for(
    sector_size: SectorSize,
    path: &Path,
    files: &EspFiles<'_>,
    esp_bytes: u64,
) -> Result<(), DiskError> {
    // GUIDs and the volume ID derive from the contents, so that the image is reproducible.
    let mut seed = Sha256::new();
    for (name, bytes) in files {
        seed.update(name);
        seed.update(bytes);
    }
    let seed: [u8; 32] = seed.finalize().into();
    let esp = build_esp(files, &seed, esp_bytes, sector_size)?;
    let esp_bytes = esp.len() as u64;
    let total_bytes = ESP_START + esp_bytes + STATE_BYTES + MIB;
    let mut file = File::options().read(true).write(true).create(true).truncate(true).open(path)?;
    file.set_len(total_bytes)?;
    write_table(&mut file, &seed, total_bytes, esp_bytes, sector_size)?;
    file.write_all_at(used_part(&esp), ESP_START)?;
    file.write_all_at(UNFORMATTED, ESP_START + esp_bytes)?;
    file.sync_all()?;
    Ok(())
}

fn write_table(
    file: &mut File,
    seed: &[u8; 32],
    total_bytes: u64,
    esp_bytes: u64,
    sector_size: SectorSize,
) -> Result<(), DiskError> {
    let sector = |bytes: u64| sector_size.sectors(bytes);
    let sectors = u32::try_from(sector(total_bytes) - 1).unwrap_or(u32::MAX);
    gpt::mbr::ProtectiveMBR::with_lb_size(sectors)
        .overwrite_lba0(file)
        .map_err(|error| DiskError::Io(io::Error::other(error)))?;
    let mut disk = gpt::GptConfig::new()
        .writable(true)
        .logical_block_size(match sector_size {
            SectorSize::Bytes512 => gpt::disk::LogicalBlockSize::Lb512,
            SectorSize::Bytes4096 => gpt::disk::LogicalBlockSize::Lb4096,
        })
        .create_from_device(&mut *file, Some(guid(seed, "disk")))
        .map_err(DiskError::Gpt)?;
    let esp =
        partition(ESP_TYPE, guid(seed, "esp"), "PODIUM-ESP", sector(ESP_START), sector(esp_bytes))?;
    let state_start = sector(ESP_START + esp_bytes);
    let state =
        partition(STATE_TYPE, guid(seed, "state"), STATE_NAME, state_start, sector(STATE_BYTES))?;
    let partitions = BTreeMap::from([(1, esp), (2, state)]);
    disk.update_partitions(partitions).map_err(DiskError::Gpt)?;
    disk.write().map_err(DiskError::Gpt)?;
    Ok(())
}

fn partition(
    type_guid: &str,
    part_guid: uuid::Uuid,
    name: &str,
    first_lba: u64,
    sectors: u64,
) -> Result<gpt::partition::Partition, DiskError> {
    let guid =
        uuid::Uuid::parse_str(type_guid).map_err(|_| DiskError::Guid(type_guid.to_owned()))?;
    let part_type_guid =
        gpt::partition_types::Type { guid, os: gpt::partition_types::OperatingSystem::None };
    Ok(gpt::partition::Partition {
        part_type_guid,
        part_guid,
        first_lba,
        last_lba: first_lba + sectors - 1,
        flags: 0,
        name: name.to_owned(),
    })
}

/// Derives a version 8 (custom) UUID from the seed and a label.
fn guid(seed: &[u8; 32], label: &str) -> uuid::Uuid {
    let digest: [u8; 32] = Sha256::new().chain_update(seed).chain_update(label).finalize().into();
    let mut bytes = [0u8; 16];
    bytes.iter_mut().zip(digest).for_each(|(to, from)| *to = from);
    uuid::Builder::from_custom_bytes(bytes).into_uuid()
}

/// Fixed timestamp for all files. The FAT library's default has no date, and firmware cannot rename such files, which
/// breaks boot counting.
#[derive(Debug)]
struct Epoch;

impl fatfs::TimeProvider for Epoch {
    fn get_current_date(&self) -> fatfs::Date {
        fatfs::Date { year: 1980, month: 1, day: 1 }
    }

    fn get_current_date_time(&self) -> fatfs::DateTime {
        let time = fatfs::Time { hour: 0, min: 0, sec: 0, millis: 0 };
        fatfs::DateTime { date: self.get_current_date(), time }
    }
}

fn fs_options() -> fatfs::FsOptions {
    fatfs::FsOptions::new().time_provider(&Epoch)
}

/// Builds the ESP's FAT32 file system in memory. It is larger than `bytes` if the sector size requires that.
fn build_esp(
    files: &EspFiles<'_>,
    seed: &[u8; 32],
    bytes: u64,
    sector_size: SectorSize,
) -> Result<Vec<u8>, DiskError> {
    let (bytes, sector_bytes) = match sector_size {
        SectorSize::Bytes512 => (bytes, 512),
        SectorSize::Bytes4096 => (bytes.max(ESP_4096_BYTES_MIN), 4096),
    };
    let cluster_bytes = CLUSTER_BYTES.max(u32::from(sector_bytes));
    let mut disk = Cursor::new(vec![0u8; usize::try_from(bytes).unwrap_or_default()]);
    let [a, b, c, d, ..] = *seed;
    let options = fatfs::FormatVolumeOptions::new()
        .fat_type(fatfs::FatType::Fat32)
        .bytes_per_sector(sector_bytes)
        .bytes_per_cluster(cluster_bytes)
        .volume_id(u32::from_le_bytes([a, b, c, d]))
        .volume_label(*b"PODIUM-ESP ");
    let free = fill(&mut disk, options, files)?;
    // Upgrades need space for two more UKIs. On an ESP that has a UKI, it is the largest file.
    let largest_file = files.values().map(|bytes| bytes.len() as u64).max().unwrap_or(0);
    if free < 2 * largest_file.next_multiple_of(cluster_bytes.into()) {
        return Err(DiskError::Room { file: largest_file, free });
    }
    Ok(disk.into_inner())
}

/// Creates a FAT file system with the given files and returns its free bytes.
pub(crate) fn fill(
    disk: &mut Cursor<Vec<u8>>,
    options: fatfs::FormatVolumeOptions,
    files: &EspFiles<'_>,
) -> io::Result<u64> {
    fatfs::format_volume(&mut *disk, options)?;
    let volume = fatfs::FileSystem::new(disk, fs_options())?;
    for (path, bytes) in files {
        let mut folder = volume.root_dir();
        let mut parts: Vec<&str> = path.split('/').collect();
        let name = parts.pop().unwrap_or_default();
        for part in parts {
            folder = folder.create_dir(part)?;
        }
        if !name.is_empty() {
            folder.create_file(name)?.write_all(bytes)?;
        }
    }
    let stats = volume.stats()?;
    volume.unmount()?;
    Ok(u64::from(stats.free_clusters()) * u64::from(stats.cluster_size()))
}

/// Returns a file system without its unused end, which stays a hole. Zeros before that are data, and importers may not
/// preserve holes.
fn used_part(bytes: &[u8]) -> &[u8] {
    static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
    let last = bytes.chunks(ZEROS.len()).rposition(|chunk| chunk != ZEROS).unwrap_or_default();
    // One more chunk covers the padding at the end of the last file.
    bytes.get(..(last + 2) * ZEROS.len()).unwrap_or(bytes)
}

/// Returns the ESP of a disk image, sized by the sector count in its boot sector.
fn open_esp(disk: File) -> io::Result<fscommon::StreamSlice<File>> {
    let mut sector_bytes = [0; 2];
    let mut sectors = [0; 4];
    disk.read_exact_at(&mut sector_bytes, ESP_START + 11)?;
    disk.read_exact_at(&mut sectors, ESP_START + 32)?;
    let bytes =
        u64::from(u32::from_le_bytes(sectors)) * u64::from(u16::from_le_bytes(sector_bytes));
    fscommon::StreamSlice::new(disk, ESP_START, ESP_START + bytes)
}

/// Writes a machine config to `/podium/config.yaml` on the ESP of a disk image, where `init` reads it.
pub fn put_config(path: &Path, yaml: &str) -> Result<(), DiskError> {
    let file = File::options().read(true).write(true).open(path)?;
    let part = open_esp(file)?;
    let volume = fatfs::FileSystem::new(fscommon::BufStream::new(part), fs_options())?;
    {
        let folder = volume.root_dir().create_dir("podium")?;
        let mut config = folder.create_file("config.yaml")?;
        config.truncate()?;
        config.write_all(yaml.as_bytes())?;
        config.flush()?;
    }
    volume.unmount()?;
    Ok(())
}

/// Reads a file from the ESP of a disk image.
pub fn read_esp_file(path: &Path, name: &str) -> Result<Vec<u8>, DiskError> {
    let part = open_esp(File::open(path)?)?;
    let volume = fatfs::FileSystem::new(
        ReadOnly(part),
        fatfs::FsOptions::new().update_accessed_date(false),
    )?;
    let mut bytes = Vec::new();
    volume.root_dir().open_file(name)?.read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// A file's path and, if readable, its contents.
pub type EspFile = (String, Option<Vec<u8>>);

/// Reads all files on the ESP of a disk image, recursively.
pub fn read_esp(path: &Path) -> Result<Vec<EspFile>, DiskError> {
    let mut part = open_esp(File::open(path)?)?;
    let mut bytes = Vec::new();
    part.read_to_end(&mut bytes)?;
    let volume = fatfs::FileSystem::new(Cursor::new(bytes), fatfs::FsOptions::new())?;
    let mut files = Vec::new();
    let mut folders = vec![(String::new(), volume.root_dir())];
    while let Some((path, folder)) = folders.pop() {
        for entry in folder.iter() {
            let entry = entry?;
            let name = entry.file_name();
            if name == "." || name == ".." {
                continue;
            }
            let entry_path = format!("{path}/{name}");
            if entry.is_dir() {
                folders.push((entry_path, entry.to_dir()));
            } else {
                let mut bytes = Vec::new();
                let read = entry.to_file().read_to_end(&mut bytes);
                files.push((entry_path, read.ok().map(|_| bytes)));
            }
        }
    }
    Ok(files)
}

/// Wrapper that discards writes, because the FAT library sets the dirty flag even when only reading.
struct ReadOnly<T>(T);

impl<T: Read> Read for ReadOnly<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl<T: Seek> Seek for ReadOnly<T> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.0.seek(to)
    }
}

impl<T> Write for ReadOnly<T> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        Ok(buffer.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use podium_init::slots::Partition;

    use super::*;

    const ESP_BYTES: u64 = 128 * MIB;
    const VERSION: OsVersion = OsVersion { major: 1, minor: 2, patch: 3 };

    #[test]
    fn disk_image_is_reproducible_and_readable_by_sfdisk() {
        let folder = tempfile::tempdir().expect("a folder");
        let files = esp_files(Architecture::Amd64, VERSION, b"a kernel", b"a boot manager");
        let (one, two) = (folder.path().join("one.raw"), folder.path().join("two.raw"));
        write(&one, &files, ESP_BYTES).expect("written");
        write(&two, &files, ESP_BYTES).expect("written");
        for path in [&one, &two] {
            add_bios_loader(path, &[1; 1024]).expect("written");
        }
        assert_eq!(std::fs::read(&one).expect("read"), std::fs::read(&two).expect("read"));
        let output = std::process::Command::new("sfdisk")
            .arg("--dump")
            .arg(&one)
            .output()
            .expect("sfdisk runs");
        let dump = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.stderr.is_empty(), "{}", String::from_utf8_lossy(&output.stderr));
        assert!(dump.contains("start=        2048, size=      262144"), "{dump}");
        assert!(dump.contains(&format!("34, size=        2014, type={BIOS_BOOT_TYPE}")), "{dump}");
        assert!(dump.contains(STATE_TYPE) && dump.contains(ESP_TYPE), "{dump}");
    }

    #[test]
    fn esp_config_can_be_overwritten() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("disk.raw");
        write(
            &path,
            &esp_files(Architecture::Amd64, VERSION, b"a kernel", b"a boot manager"),
            ESP_BYTES,
        )
        .expect("written");
        put_config(&path, "kind: a long first version\n").expect("put");
        put_config(&path, "kind: second\n").expect("put");
        assert_eq!(read_esp_file(&path, "podium/config.yaml").expect("read"), b"kind: second\n");
        let slot = read_esp_file(&path, "EFI/Linux/podium-1.2.3+3-0.efi");
        assert_eq!(slot.expect("read"), b"a kernel");
        let mut files = read_esp(&path).expect("read");
        files.sort();
        let names: Vec<&str> = files.iter().map(|(name, _)| name.as_str()).collect();
        let slot = "/EFI/Linux/podium-1.2.3+3-0.efi";
        let manager = "/EFI/BOOT/BOOTX64.EFI";
        assert_eq!(names, [manager, slot, "/loader/loader.conf", "/podium/config.yaml"]);
        assert_eq!(files[0].1.as_deref(), Some(&b"a boot manager"[..]));
    }

    #[test]
    fn slot_files_have_valid_fat_dates() {
        let files = esp_files(Architecture::Amd64, VERSION, b"a kernel", b"a boot manager");
        let bytes = Cursor::new(
            build_esp(&files, &[1; 32], ESP_BYTES, SectorSize::Bytes512).expect("written"),
        );
        let volume = fatfs::FileSystem::new(bytes, fatfs::FsOptions::new()).expect("a volume");
        let folder = volume.root_dir().open_dir("EFI/Linux").expect("the slots");
        let slots: Vec<_> =
            folder.iter().filter_map(Result::ok).filter(fatfs::DirEntry::is_file).collect();
        assert_eq!(slots.len(), 1);
        for date in [slots[0].created().date, slots[0].modified().date, slots[0].accessed()] {
            assert_eq!((date.year, date.month, date.day), (1980, 1, 1));
        }
    }

    #[test]
    fn image_leaving_no_space_for_upgrade_is_rejected() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("disk.raw");
        let large = vec![1; 43 << 20];
        let refused = write(
            &path,
            &esp_files(Architecture::Amd64, VERSION, &large, b"a boot manager"),
            ESP_BYTES,
        );
        assert!(matches!(refused, Err(DiskError::Room { .. })), "{refused:?}");
        write(
            &path,
            &esp_files(Architecture::Amd64, VERSION, &large[..42 << 20], b"a boot manager"),
            ESP_BYTES,
        )
        .expect("room");
    }

    #[test]
    fn built_disk_accepts_upgrade_image() {
        let folder = tempfile::tempdir().expect("a folder");
        let (path, image) = (folder.path().join("disk.raw"), folder.path().join("image"));
        write(
            &path,
            &esp_files(Architecture::Amd64, VERSION, b"a kernel", b"a boot manager"),
            ESP_BYTES,
        )
        .expect("written");
        std::fs::write(&image, b"another kernel").expect("written");
        let mut partition = Partition::open_inside(&path, ESP_START).expect("a partition");
        let newer = OsVersion { patch: 4, ..VERSION };
        partition.stage(newer, &File::open(&image).expect("opened")).expect("staged");
        let slot = read_esp_file(&path, "EFI/Linux/podium-1.2.4+0-0.efi");
        assert_eq!(slot.expect("read"), b"another kernel");
        put_config(&path, "kind: MachineConfig\n").expect("put");
        let slots = Partition::open_inside(&path, ESP_START).expect("a partition").slots().len();
        assert_eq!(slots, 2);
    }

    #[test]
    fn arm64_disk_converted_to_4096_byte_sectors_accepts_upgrade_image() {
        let folder = tempfile::tempdir().expect("a folder");
        let [original, path, image] =
            ["512.raw", "4096.raw", "image"].map(|it| folder.path().join(it));
        let files = esp_files(Architecture::Arm64, VERSION, b"a kernel", b"a boot manager");
        write(&original, &files, ESP_BYTES).expect("written");
        convert(&original, &path, SectorSize::Bytes4096).expect("converted");
        let disk = File::open(&path).expect("opened");
        assert_eq!(sector_size_of(&disk), Some(SectorSize::Bytes4096));
        let mut mark = [0; 18];
        disk.read_exact_at(&mut mark, 265 * MIB).expect("read");
        assert_eq!(&mark, b"PODIUM-UNFORMATTED");

        let kernel = b"another kernel".repeat(1000);
        std::fs::write(&image, &kernel).expect("written");
        let mut partition = Partition::open_inside(&path, ESP_START).expect("a partition");
        let newer = OsVersion { patch: 4, ..VERSION };
        partition.stage(newer, &File::open(&image).expect("opened")).expect("staged");
        let read = |name| read_esp_file(&path, name).expect(name);
        assert_eq!(read("EFI/Linux/podium-1.2.4+0-0.efi"), kernel);
        assert_eq!(read("EFI/Linux/podium-1.2.3+3-0.efi"), b"a kernel");
        assert_eq!(read("EFI/BOOT/BOOTAA64.EFI"), b"a boot manager");

        let script = r"printf 'v\np\nq\n' | fdisk -b 4096 4096.raw";
        let mut shell = std::process::Command::new("sh");
        let output = shell.args(["-c", script]).current_dir(&folder).output().expect("fdisk runs");
        assert_eq!(String::from_utf8_lossy(&output.stderr), "");
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(report.contains("No errors detected"), "{report}");
        assert!(report.contains("264M EFI System"), "{report}");
    }
}

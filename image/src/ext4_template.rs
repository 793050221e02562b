//! ext4 templates: empty file systems that are written to a new STATE partition or volume file and then resized.
//!
//! The image has no mkfs, so the build runs mke2fs on a sparse file, with a fixed UUID, hash seed and timestamp. Each
//! file system gets a unique UUID when it is created from the template.
//!
//! Format (little endian): magic, file system size in blocks (u32), number of stored blocks (u32), then each non-zero
//! 4096-byte block preceded by its block number (u32).

use std::fs;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use podium_init::ext4::{VOLUME_UUID, VolumeTemplate};
use rustix::fs::{SeekFrom, seek};

/// The first bytes of a template.
pub const MAGIC: &[u8; 8] = b"PODEXT4\x01";
/// ext4 block size, equal to the page size. Smaller blocks need more metadata.
pub const BLOCK_BYTES: usize = 4096;
/// Size of the file system before resizing. Any usable disk is larger.
pub const SIZE_MIB: u32 = 512;

/// Replaces the build host's mke2fs.conf, so that host settings cannot affect the result.
const CONFIG: &str = "\
[defaults]
    base_features = sparse_super,large_file,filetype,resize_inode,dir_index,ext_attr
    blocksize = 4096
    inode_size = 256
    inode_ratio = 16384
[fs_types]
    ext4 = {
        features = has_journal,extent,huge_file,flex_bg,metadata_csum,metadata_csum_seed,64bit,dir_nlink,extra_isize
    }
";
/// Placeholder UUID, replaced on the target machine.
const UUID: &str = "706f6469-756d-4e5f-8374-617465000001";
const HASH_SEED: &str = "706f6469-756d-4e5f-8374-617465000002";

/// Error creating an ext4 template.
#[derive(Debug, thiserror::Error)]
pub enum TemplateError {
    /// mke2fs could not be run.
    #[error("running mke2fs (package e2fsprogs)")]
    Run(#[source] io::Error),
    /// mke2fs exited with an error.
    #[error("mke2fs failed: {0}")]
    Failed(String),
    /// The scratch file could not be used.
    #[error("using the scratch file {path}")]
    Scratch {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// Creates the STATE template, using a scratch file in `folder`.
pub fn make(folder: &Path) -> Result<Vec<u8>, TemplateError> {
    // The reserved percentage applies to the template's 512 MiB. For space added by resizing, the kernel rounds it down
    // to a whole percent.
    // mke2fs would choose a 16 MiB journal, which is too small for a constantly synced Raft log and never grows.
    make_template(folder, SIZE_MIB, &["-L", "PODIUM-STATE", "-J", "size=64", "-m", "2", "-U", UUID])
}

/// Creates a volume template, using a scratch file in `folder`.
pub fn make_volume(folder: &Path, template: VolumeTemplate) -> Result<Vec<u8>, TemplateError> {
    let uuid = uuid::Uuid::from_bytes(VOLUME_UUID).to_string();
    let journal = format!("size={}", template.journal_mib);
    // Each 128 MiB block group added by resizing has as many inodes as the first, so even a small template needs a full
    // group's inodes.
    let inodes = (template.size_mib.div_ceil(128) * 8192).to_string();
    // With meta_bg, resizing needs no reserved blocks and has no limit.
    let features = "meta_bg,^resize_inode";
    let arguments = ["-m", "0", "-U", &uuid, "-J", &journal, "-N", &inodes, "-O", features];
    make_template(folder, template.size_mib, &arguments)
}

fn make_template(
    folder: &Path,
    size_mib: u32,
    arguments: &[&str],
) -> Result<Vec<u8>, TemplateError> {
    let path = folder.join(format!("template-{size_mib}-{}.ext4", std::process::id()));
    let failed = |source| TemplateError::Scratch { path: path.clone(), source };
    let size_bytes = u64::from(size_mib) << 20;
    fs::File::create(&path).and_then(|file| file.set_len(size_bytes)).map_err(failed)?;
    let blocks = mke2fs(&path, arguments).and_then(|()| written_blocks(&path).map_err(failed));
    fs::remove_file(&path).map_err(failed)?;
    let blocks = blocks?;
    let blocks = blocks.iter().map(|(number, block)| (*number, block.as_slice()));
    Ok(pack_blocks(size_bytes as usize / BLOCK_BYTES, blocks))
}

/// Returns the non-zero blocks with their numbers. Skips holes, which span gigabytes.
fn written_blocks(path: &Path) -> io::Result<Vec<(usize, [u8; BLOCK_BYTES])>> {
    let file = fs::File::open(path)?;
    #[cfg(target_os = "linux")]
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::Random)?;
    let mut blocks = Vec::new();
    let mut next = 0;
    loop {
        let number = match seek(&file, SeekFrom::Data((next * BLOCK_BYTES) as u64)) {
            Err(rustix::io::Errno::NXIO) => return Ok(blocks),
            offset => offset? as usize / BLOCK_BYTES,
        };
        let mut block = [0; BLOCK_BYTES];
        file.read_exact_at(&mut block, (number * BLOCK_BYTES) as u64)?;
        if block != [0; BLOCK_BYTES] {
            blocks.push((number, block));
        }
        next = number + 1;
    }
}

fn mke2fs(path: &Path, arguments: &[&str]) -> Result<(), TemplateError> {
    let config = path.with_extension("conf");
    fs::write(&config, CONFIG)
        .map_err(|source| TemplateError::Scratch { path: config.clone(), source })?;
    let options = format!(
        "hash_seed={HASH_SEED},lazy_itable_init=1,lazy_journal_init=1,nodiscard,root_owner=0:0"
    );
    let output = Command::new("mke2fs")
        .args(["-q", "-F", "-t", "ext4", "-b", "4096", "-E", &options])
        .args(arguments)
        .arg(path)
        .env("E2FSPROGS_FAKE_TIME", "1")
        .env("MKE2FS_CONFIG", &config)
        .env("PATH", "/usr/sbin:/sbin:/usr/bin:/bin")
        .output()
        .map_err(TemplateError::Run);
    fs::remove_file(&config)
        .map_err(|source| TemplateError::Scratch { path: config.clone(), source })?;
    let output = output?;
    if output.status.success() {
        return Ok(());
    }
    Err(TemplateError::Failed(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
}

/// Packs a file system image as a template, omitting zero blocks.
pub(crate) fn pack(image: &[u8]) -> Vec<u8> {
    pack_blocks(image.len() / BLOCK_BYTES, image.chunks_exact(BLOCK_BYTES).enumerate())
}

/// Encodes a sparse image: the magic number, the total and stored block counts, then each non-zero block after its
/// number.
fn pack_blocks<'a>(
    total_blocks: usize,
    blocks: impl Iterator<Item = (usize, &'a [u8])>,
) -> Vec<u8> {
    let zero = [0u8; BLOCK_BYTES];
    let encode = |value: usize| u32::try_from(value).unwrap_or(u32::MAX).to_le_bytes();
    let used: Vec<(usize, &[u8])> = blocks.filter(|(_, block)| **block != zero).collect();
    let mut out = MAGIC.to_vec();
    out.extend_from_slice(&encode(total_blocks));
    out.extend_from_slice(&encode(used.len()));
    for (number, block) in used {
        out.extend_from_slice(&encode(number));
        out.extend_from_slice(block);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_template_is_reproducible_and_small() {
        let folder = tempfile::tempdir().expect("a folder");
        let first = make(folder.path()).expect("mke2fs is installed");
        let second = make(folder.path()).expect("mke2fs is installed");
        assert_eq!(first, second);
        assert!(first.len() < 1 << 20, "{} bytes", first.len());
    }

    #[test]
    fn volume_templates_are_reproducible_and_small() {
        let folder = tempfile::tempdir().expect("a folder");
        for template in podium_init::ext4::VOLUMES {
            let make = || make_volume(folder.path(), template).expect("mke2fs is installed");
            let first = make();
            assert_eq!(first, make());
            assert!(first.len() < 128 << 10, "{}: {} bytes", template.name, first.len());
        }
    }

    #[test]
    fn state_template_passes_fsck_on_a_disk_that_is_not_zeroed() {
        let folder = tempfile::tempdir().expect("a folder");
        let (template, device) = (folder.path().join("template"), folder.path().join("device"));
        fs::write(&template, make(folder.path()).expect("mke2fs is installed")).expect("written");
        let file = fs::File::create(&device).expect("created");
        file.set_len(u64::from(SIZE_MIB) << 20).expect("sized");
        // The bitmaps and inode tables are in the first 9 MiB, and each block group starts with its own metadata.
        let garbage = vec![0xA5; 9 << 20];
        for group in 0..u64::from(SIZE_MIB) / 128 {
            let length = if group == 0 { garbage.len() } else { 1 << 20 };
            file.write_all_at(&garbage[..length], group << 27).expect("written");
        }
        podium_init::ext4::make(&template, &device).expect("formatted");
        let output = Command::new("e2fsck").arg("-fn").arg(&device).output().expect("e2fsck runs");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    }
}

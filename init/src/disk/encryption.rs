//! STATE disk encryption with dm-crypt (compare LUKS): a header in the partition's first sector, and the encrypted file
//! system at offset 1 MiB.
//!
//! The header contains no key, only the data needed to recover it ([`podium_init::sealing`]). It is a single sector, so
//! updates are atomic on power loss. A second copy precedes the file system, because the data is lost with the header.
//!
//! blkid does not know the header, and tools such as ceph-volume would take the partition for a blank one. It therefore
//! also has a [marker](build_blkid_marker), which Podium never reads.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use podium_init::config::Encryption;
use podium_init::device_mapper::{DeviceMapper, Target};
use podium_init::sealing;
use serde::{Deserialize, Serialize};

use super::gpt::STATE_NAME;
use super::scan::{self, KERNEL_SECTOR_BYTES};
use crate::devices::tpm::{SealedSecret, Tpm, TpmError};
use crate::modules::{ModuleList, ModuleLoader};

#[cfg(test)]
mod tests;

pub(crate) const MAGIC: &[u8; 8] = b"PODVLT\x00\x01";
const HEADER_BYTES: usize = 512;
const BACKUP_HEADER_AT: u64 = (1 << 20) - 4096;
/// The offset of a secondary LUKS2 header.
const BLKID_MARKER_AT: u64 = 0x4000;
/// Offset of the file system in the partition.
const OFFSET_SECTORS: u64 = 2048;

/// Error encrypting or unlocking STATE.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EncryptionError {
    #[error("this image cannot encrypt: build it with --hardware metal")]
    NoDriver,
    #[error("the STATE key is not sealed to a TPM")]
    NotSealed,
    #[error("the secret unsealed by the TPM does not match this STATE partition")]
    SecretMismatch,
    #[error(transparent)]
    Tpm(#[from] TpmError),
    #[error("writing the STATE encryption header")]
    Header(#[source] io::Error),
    #[error("setting up dm-crypt")]
    Map(#[source] io::Error),
}

/// The secret from which the dm-crypt key is derived.
pub(crate) struct Secret(pub(crate) [u8; 32]);

impl std::fmt::Debug for Secret {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("Secret")
    }
}

impl Secret {
    fn derive(&self, purpose: &str) -> [u8; 32] {
        sealing::sha256(&[purpose.as_bytes(), &self.0])
    }
}

/// Encryption header, postcard-encoded after [`MAGIC`] in the partition's first sector.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct EncryptionHeader {
    pub(crate) challenge: [u8; 32],
    /// Check value that verifies a candidate secret.
    check: [u8; 32],
    sealed: Option<SealedSecret>,
}

impl EncryptionHeader {
    /// Creates the header and secret for a new STATE. Writes nothing, so it also serves as a dry run.
    pub(crate) fn new(
        encryption: &Encryption,
        modules: &mut ModuleLoader,
    ) -> Result<(Self, Secret), EncryptionError> {
        control(modules)?;
        let mut random = [0; 32];
        rustix::rand::getrandom(&mut random, rustix::rand::GetRandomFlags::empty())
            .map_err(|error| EncryptionError::Header(error.into()))?;
        let (challenge, secret) = sealing::new_secret(random, encryption.recovery_key);
        let sealed = encryption.tpm.then(|| Tpm::open()?.seal(&secret)).transpose()?;
        let secret = Secret(secret);
        Ok((Self { challenge, check: secret.derive("check"), sealed }, secret))
    }

    /// Reads a partition's header. Returns `None` if the partition is not encrypted.
    pub(crate) fn read(device: &Path) -> io::Result<Option<Self>> {
        let file = File::open(device)?;
        let primary = Self::read_at(&file, 0);
        if matches!(primary, Ok(Some(_))) || super::ext4::has_signature(&file)? {
            return primary;
        }
        match Self::read_at(&file, BACKUP_HEADER_AT)? {
            Some(backup) => Ok(Some(backup)),
            None => primary,
        }
    }

    fn read_at(file: &File, offset: u64) -> io::Result<Option<Self>> {
        let mut sector = [0; HEADER_BYTES];
        file.read_exact_at(&mut sector, offset)?;
        let header = sector.strip_prefix(MAGIC).map(postcard::from_bytes);
        header.transpose().map_err(io::Error::other)
    }

    /// Writes the copies that differ from this header, and the marker for blkid.
    pub(crate) fn write(&self, device: &Path) -> Result<(), EncryptionError> {
        self.write_sectors(device).map_err(EncryptionError::Header)
    }

    fn write_sectors(&self, device: &Path) -> io::Result<()> {
        let mut sector = [0; HEADER_BYTES];
        postcard::to_slice(&(MAGIC, self), &mut sector).map_err(io::Error::other)?;
        write_if_changed(device, 0, &sector)?;
        write_if_changed(device, BACKUP_HEADER_AT, &sector)?;
        write_if_changed(device, BLKID_MARKER_AT, &build_blkid_marker())
    }

    pub(crate) fn verifies(&self, secret: &Secret) -> bool {
        secret.derive("check") == self.check
    }

    /// Unseals the secret with the TPM.
    pub(crate) fn unseal(&self) -> Result<Secret, EncryptionError> {
        let sealed = self.sealed.as_ref().ok_or(EncryptionError::NotSealed)?;
        let secret = Tpm::open()?.unseal(sealed)?.try_into().ok().map(Secret);
        secret.filter(|secret| self.verifies(secret)).ok_or(EncryptionError::SecretMismatch)
    }

    /// Reseals the secret to the current TPM and image signer, if it was sealed before.
    pub(crate) fn reseal(&mut self, secret: &Secret) -> Result<(), EncryptionError> {
        if let Some(sealed) = &mut self.sealed {
            *sealed = Tpm::open()?.seal(&secret.0)?;
        }
        Ok(())
    }
}

fn write_if_changed(device: &Path, offset: u64, bytes: &[u8]) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(device)?;
    let mut stored = vec![0; bytes.len()];
    if file.read_exact_at(&mut stored, offset).is_ok() && stored == bytes {
        return Ok(());
    }
    file.write_all_at(bytes, offset)?;
    file.sync_all()
}

/// Returns the fields by which blkid recognizes a secondary LUKS2 header: its magic number, version, label and offset.
/// There is no checksum, so cryptsetup rejects it.
fn build_blkid_marker() -> Vec<u8> {
    const LABEL_AT: usize = 24;
    const OFFSET_AT: usize = 256;
    let mut marker = b"SKUL\xba\xbe\0\x02".to_vec();
    marker.resize(LABEL_AT, 0);
    marker.extend(STATE_NAME.as_bytes());
    marker.resize(OFFSET_AT, 0);
    marker.extend(BLKID_MARKER_AT.to_be_bytes());
    marker
}

/// Sets up dm-crypt and returns the path of the decrypted device.
pub(crate) fn open(
    device: &Path,
    secret: &Secret,
    modules: &mut ModuleLoader,
) -> Result<PathBuf, EncryptionError> {
    let sectors = ((scan::bytes_of(device) / KERNEL_SECTOR_BYTES).saturating_sub(OFFSET_SECTORS)
        / 8)
    .saturating_mul(8);
    let target = Target { kind: "crypt".to_owned(), sectors, text: crypt_table(device, secret) };
    let mapped = control(modules)?.create("state", &target).map_err(EncryptionError::Map)?;
    Ok(format!("/dev/dm-{}", rustix::fs::minor(mapped)).into())
}

fn crypt_table(device: &Path, secret: &Secret) -> String {
    // XTS takes two keys.
    let key = hex::encode([secret.derive("data"), secret.derive("tweak")].concat());
    format!("aes-xts-plain64 {key} 0 {} {OFFSET_SECTORS} 1 sector_size:4096", device.display())
}

fn control(modules: &mut ModuleLoader) -> Result<DeviceMapper, EncryptionError> {
    // Ignore load errors: a missing module shows up as a missing control device or target.
    modules.load_list(ModuleList::Encryption);
    DeviceMapper::open().map_err(|_| EncryptionError::NoDriver)
}

//! The logical sector sizes that Podium supports. A disk's partition table and FAT file system are specific to its
//! sector size.

use std::fmt;
use std::str::FromStr;

/// A disk's logical sector size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SectorSize {
    /// Includes 512e disks, whose physical sectors are larger.
    #[default]
    Bytes512,
    /// 4K native (4Kn) disks.
    Bytes4096,
}

/// A sector size other than 512 or 4096 bytes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a supported sector size: expected 512 or 4096")]
pub struct UnsupportedSectorSize(String);

impl SectorSize {
    pub const ALL: [Self; 2] = [Self::Bytes512, Self::Bytes4096];

    pub fn from_bytes(bytes: u64) -> Option<Self> {
        Self::ALL.into_iter().find(|size| size.bytes() == bytes)
    }

    pub const fn bytes(self) -> u64 {
        match self {
            Self::Bytes512 => 512,
            Self::Bytes4096 => 4096,
        }
    }

    /// Converts bytes to whole sectors, rounding down.
    pub const fn sectors(self, bytes: u64) -> u64 {
        bytes >> self.bytes().ilog2()
    }

    /// Converts sectors to bytes.
    pub const fn offset(self, sectors: u64) -> u64 {
        sectors.saturating_mul(self.bytes())
    }

    /// Path of the installer's template in the initramfs: an EFI system partition with the boot manager and no image.
    pub const fn esp_template(self) -> &'static str {
        match self {
            Self::Bytes512 => "/lib/podium/esp.template",
            Self::Bytes4096 => "/lib/podium/esp-4096.template",
        }
    }
}

impl fmt::Display for SectorSize {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.bytes().fmt(out)
    }
}

impl FromStr for SectorSize {
    type Err = UnsupportedSectorSize;

    fn from_str(text: &str) -> Result<Self, UnsupportedSectorSize> {
        let bytes = if text.eq_ignore_ascii_case("4k") { Some(4096) } else { text.parse().ok() };
        bytes.and_then(Self::from_bytes).ok_or_else(|| UnsupportedSectorSize(text.to_owned()))
    }
}

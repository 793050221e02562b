//! The table of formats that a magic number identifies.

use super::Position::{self, At, BeforeEnd};
use super::Usage::{Crypto, FileSystem, Other, Raid};
use super::Uuid::{Binary, FatSerial, NtfsSerial, Text};
use super::{Format, Usage, Uuid};
use crate::disk::encryption;

const SWAP: &[u8] = b"SWAPSPACE2";
const OCFS2: &[u8] = b"OCFSV2";
const BCACHE: &[u8] = b"\xc6\x85\x73\xf6\x4e\x1a\x45\xca\x82\x65\xf5\x7f\x48\xba\x6d\x81";
const BCACHEFS: &[u8] = b"\xc6\x85\x73\xf6\x66\xce\x90\xa9\xd9\x6a\x60\xcf\x80\x3d\xf7\xef";
const DRBD: Position = BeforeEnd(4096 - 60);

/// Containers come before the file systems that they may show, and short magic numbers last.
pub(super) const FORMATS: &[Format] = &[
    format("isw_raid_member", Raid, &[(BeforeEnd(1024), b"Intel Raid ISM Cfg Sig. ")]),
    format("ddf_raid_member", Raid, &[(BeforeEnd(512), b"\xde\x11\xde\x11")]),
    format(
        "drbd",
        Raid,
        &[(DRBD, b"\x83\x74\x02\x6b"), (DRBD, b"\x83\x74\x02\x6c"), (DRBD, b"\x83\x74\x02\x6d")],
    ),
    format("stratis", Raid, &[(At(516), b"!Stra0tis\x86\xff\x02^\x41rh")]),
    format("VMFS_volume_member", Raid, &[(At(1 << 20), b"\x0d\xd0\x01\xc0")]),
    format("crypto_LUKS", Crypto, &[(At(0), b"LUKS\xba\xbe\0\x02")]).uuid(Text(168)).label(24, 48),
    format("crypto_LUKS", Crypto, &[(At(0), b"LUKS\xba\xbe")]).uuid(Text(168)),
    format("crypto_LUKS", Crypto, &[(At(0x4000), b"SKUL\xba\xbe")])
        .uuid(Text(0x40a8))
        .label(0x4018, 48),
    format("podium_encrypted", Crypto, &[(At(0), encryption::MAGIC)]),
    format("BitLocker", Crypto, &[(At(3), b"-FVE-FS-")]),
    format("DM_integrity", Crypto, &[(At(0), b"integrt\0")]),
    format("DM_verity_hash", Crypto, &[(At(0), b"verity\0\0")]).uuid(Binary(16)),
    format("DM_snapshot_cow", Other, &[(At(0), b"SnAp")]),
    format("ceph_bluestore", Other, &[(At(0), b"bluestore block device")]),
    format("vdo", Other, &[(At(0), b"dmvdo001")]),
    format("bcache", Other, &[(At(4096 + 24), BCACHE)]).uuid(Binary(4096 + 40)),
    format("bcachefs", FileSystem, &[(At(4096 + 24), BCACHEFS)]),
    format("swap", Other, &[(At(4096 - 10), SWAP), (At(16384 - 10), SWAP), (At(65536 - 10), SWAP)])
        .uuid(Binary(0x40c))
        .label(0x41c, 16),
    format("xfs", FileSystem, &[(At(0), b"XFSB")]).uuid(Binary(32)).label(108, 12),
    format("btrfs", FileSystem, &[(At(0x1_0040), b"_BHRfS_M")])
        .uuid(Binary(0x1_0020))
        .label(0x1_012b, 256),
    format("f2fs", FileSystem, &[(At(0x400), b"\x10\x20\xf5\xf2")]).uuid(Binary(0x46c)),
    format("erofs", FileSystem, &[(At(0x400), b"\xe2\xe1\xf5\xe0")])
        .uuid(Binary(0x430))
        .label(0x440, 16),
    format("squashfs", FileSystem, &[(At(0), b"hsqs")]),
    format("jfs", FileSystem, &[(At(0x8000), b"JFS1")]).uuid(Binary(0x8088)).label(0x8098, 16),
    format("reiserfs", FileSystem, &[(At(0x1_0034), b"ReIsEr")])
        .uuid(Binary(0x1_0054))
        .label(0x1_0064, 16),
    format("nilfs2", FileSystem, &[(At(0x400), b"\x02\0\0\0\0\0\x34\x34")])
        .uuid(Binary(0x498))
        .label(0x4a8, 80),
    format("gfs2", FileSystem, &[(At(0x1_0000), b"\x01\x16\x19\x70")]).uuid(Binary(0x1_0100)),
    format(
        "ocfs2",
        FileSystem,
        &[(At(1024), OCFS2), (At(2048), OCFS2), (At(4096), OCFS2), (At(8192), OCFS2)],
    ),
    format("udf", FileSystem, &[(At(0x8001), b"BEA01")]),
    format("iso9660", FileSystem, &[(At(0x8001), b"CD001")]).label(0x8028, 32),
    format("VMFS", FileSystem, &[(At(2 << 20), b"\x5e\xf1\xab\x2f")]),
    format("apfs", FileSystem, &[(At(32), b"NXSB")]),
    format("hfsplus", FileSystem, &[(At(0x400), b"H+\0\x04"), (At(0x400), b"HX\0\x05")]),
    format("ReFS", FileSystem, &[(At(0), b"\0\0\0ReFS\0")]),
    format("ntfs", FileSystem, &[(At(3), b"NTFS    ")]).uuid(NtfsSerial(72)),
    format("exfat", FileSystem, &[(At(3), b"EXFAT   ")]).uuid(FatSerial(100)),
    format("vfat", FileSystem, &[(At(0x52), b"FAT32   ")]).uuid(FatSerial(0x43)).label(0x47, 11),
    format("vfat", FileSystem, &[(At(0x36), b"FAT"), (At(0x36), b"MSDOS")])
        .uuid(FatSerial(0x27))
        .label(0x2b, 11),
    format("ext", FileSystem, &[(At(0x438), b"\x53\xef")]).uuid(Binary(0x468)).label(0x478, 16),
];

const fn format(
    kind: &'static str,
    usage: Usage,
    magic_numbers: &'static [(Position, &'static [u8])],
) -> Format {
    Format { kind, usage, magic_numbers, uuid: Uuid::Absent, label: None }
}

impl Format {
    const fn uuid(self, uuid: Uuid) -> Self {
        Self { uuid, ..self }
    }

    const fn label(self, offset: u64, length: usize) -> Self {
        Self { label: Some((offset, length)), ..self }
    }
}

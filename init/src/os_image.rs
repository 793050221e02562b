//! OS image metadata: version, build ID and manifest, readable without booting the image.
//!
//! An image is a PE executable (a unified kernel image). Its first added section, `.podium`, holds `key=value` lines
//! and lies within the first [`HEAD_BYTES`], so a receiver can reject an image before the transfer completes. The
//! `image` crate writes the section; callers handle hashing and signatures.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

mod tolerated_failures;

pub use tolerated_failures::ToleratedFailures;

/// Number of leading bytes needed to read an image's [`Manifest`].
pub const HEAD_BYTES: usize = 256 * 1024;
/// The store's feature level; a test of the node keeps it equal to `podium_store::FeatureLevel::SUPPORTED`.
pub const STORE_LEVEL: u32 = 4;
/// The Cargo profile of this program: `dist` for production, `release` for a quick build, or `dev` for tests.
pub const BUILD_PROFILE: &str = env!("PODIUM_CARGO_PROFILE");
/// The section with the manifest.
pub const SECTION: &str = ".podium";
/// The file in which an image's root file system records its version and build ID.
pub const RELEASE_FILE: &str = "/etc/podium-release";
/// With a longer version, a slot's file name would need more FAT directory entries with a boot counter than without.
const VERSION_BYTES_MAX: usize = 10;

const SECTION_HEADER_BYTES: usize = 40;

/// An OS version such as `0.2.0`, at most 10 characters long. Ordered as the boot manager orders versions.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct OsVersion {
    pub major: u16,
    pub minor: u16,
    pub patch: u16,
}

/// Error parsing an OS version.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a valid version: expected three numbers such as 0.2.0, in at most {VERSION_BYTES_MAX} characters"
)]
pub struct BadVersion(String);

impl fmt::Display for OsVersion {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

impl FromStr for OsVersion {
    type Err = BadVersion;

    fn from_str(text: &str) -> Result<Self, BadVersion> {
        let mut numbers = text.split('.').map(|number| number.parse().ok());
        let mut next = || numbers.next().flatten();
        let version = match (next(), next(), next()) {
            (Some(major), Some(minor), Some(patch)) => Self { major, minor, patch },
            _ => return Err(BadVersion(text.to_owned())),
        };
        // Accept only the canonical form: no sign, leading zeros or suffix.
        if text.len() > VERSION_BYTES_MAX || version.to_string() != text {
            return Err(BadVersion(text.to_owned()));
        }
        Ok(version)
    }
}

/// A truncated hash of an image's contents. It distinguishes builds of one version, and is not a security check.
///
/// The API identifies an image by the digest of its file. A booted image cannot know that digest, so it finds its own
/// slot by this ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BuildId(pub u64);

impl BuildId {
    /// Reads the `build=` line of a manifest or of [`RELEASE_FILE`].
    pub fn find_in(text: &str) -> Option<Self> {
        let digits = text.lines().find_map(|line| line.strip_prefix("build="))?;
        u64::from_str_radix(digits, 16).ok().map(Self)
    }
}

impl fmt::Display for BuildId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:016x}", self.0)
    }
}

/// One build of one version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct OsImageId {
    pub version: OsVersion,
    /// `None` for version 0.1.0, and for a slot whose manifest is unreadable.
    pub build: Option<BuildId>,
}

impl OsImageId {
    /// The image that this process was booted from, given its version.
    pub fn running(version: OsVersion) -> Self {
        let release = std::fs::read_to_string(RELEASE_FILE).unwrap_or_default();
        Self { version, build: BuildId::find_in(&release) }
    }
}

impl fmt::Display for OsImageId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.build {
            Some(build) => write!(out, "{} (build {build})", self.version),
            None => self.version.fmt(out),
        }
    }
}

/// OS image manifest, stored in the `.podium` section.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Manifest {
    pub version: OsVersion,
    /// `None` in images of version 0.1.0.
    pub build: Option<BuildId>,
    /// CPU architecture, such as `amd64`.
    pub architecture: String,
    /// Highest machine config level that the image supports: [`crate::config::LEVEL`].
    pub config: u32,
    /// Highest store feature level that the image supports: [`STORE_LEVEL`].
    pub store: u32,
    /// Loadable and built-in kernel modules.
    pub drivers: BTreeSet<String>,
    /// Whether GRUB can boot the image, as it must on a machine with a BIOS.
    pub bios: bool,
    /// SHA-256 of `.linux` and `.initrd`.
    pub contents: BTreeMap<String, [u8; 32]>,
    /// `None` in images before version 0.5.0.
    pub record: Option<BuildRecord>,
}

/// An image's build options, and what they have added besides kernel modules. The manifest has it as one line of JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BuildRecord {
    /// The options of `podium image build`, such as `--module=tcp_bbr`, without host paths and URLs.
    pub options: Vec<String>,
    /// The kernel parameters that the options have added or replaced.
    pub parameters: Vec<String>,
    /// The RuntimeClass handlers of extensions.
    pub runtimes: BTreeSet<String>,
    /// Firmware files by the driver that names them. An empty set stands for more files than the manifest can list.
    pub firmware: BTreeMap<String, BTreeSet<String>>,
}

impl BuildRecord {
    /// The key in [`Self::firmware`] of the files that no driver names.
    pub const UNKNOWN_DRIVER: &str = "-";
}

/// Returns the name of a kernel parameter such as `pcie_aspm=off`. The kernel treats dashes in it as underscores.
pub fn parameter_name(parameter: &str) -> String {
    parameter.split_once('=').map_or(parameter, |(name, _)| name).replace('-', "_")
}

/// Reason why a file is not a valid Podium image.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotAnImage {
    /// The file is not a PE executable.
    #[error("it is not a UEFI executable")]
    Pe,
    #[error("it is truncated")]
    Truncated,
    /// A UEFI executable without a Podium manifest.
    #[error("it has no Podium manifest")]
    Foreign,
    /// A manifest field is missing or invalid.
    #[error("its manifest has a missing or invalid {0} field")]
    Field(&'static str),
}

impl Manifest {
    pub fn id(&self) -> OsImageId {
        OsImageId { version: self.version, build: self.build }
    }

    /// Serializes the manifest.
    pub fn to_text(&self) -> String {
        let Self { version, build, architecture, config, store, drivers, bios, contents, record } =
            self;
        let drivers: Vec<&str> = drivers.iter().map(String::as_str).collect();
        let mut text = format!(
            "version={version}\narchitecture={architecture}\nconfig={config}\nstore={store}\ndrivers={}\n",
            drivers.join(" ")
        );
        text.extend(build.map(|build| format!("build={build}\n")));
        if *bios {
            text.push_str("bios=true\n");
        }
        // Strings and lists of them always serialize.
        if let Some(Ok(json)) = record.as_ref().map(serde_json::to_string) {
            text.push_str(&format!("record={json}\n"));
        }
        for (section, digest) in contents {
            text.push_str(&format!("{section}={}\n", hex::encode(digest)));
        }
        text
    }

    /// Parses the manifest from `head`, the first [`HEAD_BYTES`] of an image (or all of a shorter one). Ignores unknown
    /// keys, which a newer image may have.
    pub fn read(head: &[u8]) -> Result<Self, NotAnImage> {
        let section = sections(head)?
            .into_iter()
            .find(|section| section.name == SECTION)
            .ok_or(NotAnImage::Foreign)?;
        let text = section.of(head).ok_or(NotAnImage::Truncated)?;
        Self::parse(std::str::from_utf8(text).map_err(|_| NotAnImage::Foreign)?)
    }

    /// Parses a manifest's `key=value` lines. A key that starts with a dot is a PE section, with its digest.
    fn parse(text: &str) -> Result<Self, NotAnImage> {
        let lines: BTreeMap<&str, &str> =
            text.lines().filter_map(|line| line.split_once('=')).collect();
        let number = |key: &'static str| {
            lines.get(key).and_then(|value| value.parse().ok()).ok_or(NotAnImage::Field(key))
        };
        let version = lines.get("version").and_then(|value| value.parse().ok());
        let architecture = lines.get("architecture").ok_or(NotAnImage::Field("architecture"))?;
        let mut contents = BTreeMap::new();
        for (section, value) in lines.iter().filter(|(key, _)| key.starts_with('.')) {
            let digest = unhex(value).ok_or(NotAnImage::Field("contents"))?;
            contents.insert((*section).to_owned(), digest);
        }
        let record = lines.get("record").map(|json| serde_json::from_str(json)).transpose();
        Ok(Self {
            version: version.ok_or(NotAnImage::Field("version"))?,
            build: BuildId::find_in(text),
            architecture: (*architecture).to_owned(),
            config: number("config")?,
            store: number("store")?,
            drivers: lines
                .get("drivers")
                .into_iter()
                .flat_map(|names| names.split_whitespace())
                .map(str::to_owned)
                .collect(),
            bios: lines.get("bios") == Some(&"true"),
            contents,
            record: record.map_err(|_| NotAnImage::Field("record"))?,
        })
    }
}

/// Location of a PE section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Section {
    /// Section name, such as `.linux`.
    pub name: String,
    /// Virtual address relative to the image base.
    pub address: usize,
    /// File offset.
    pub offset: usize,
    /// Length of the section's data in the file.
    pub length: usize,
}

impl Section {
    /// Returns the section's bytes from a file or a prefix of it, or `None` if they are incomplete.
    pub fn of<'a>(&self, file: &'a [u8]) -> Option<&'a [u8]> {
        slice(file, self.offset, self.length)
    }
}

/// Parses the PE section table, in order (Microsoft's "PE Format"). Needs only the start of the image.
pub fn sections(head: &[u8]) -> Result<Vec<Section>, NotAnImage> {
    if !head.starts_with(b"MZ") {
        return Err(NotAnImage::Pe);
    }
    let read_u32 = |at: usize| u32_at(head, at).ok_or(NotAnImage::Truncated);
    let pe_offset = read_u32(0x3c)?;
    let count = u16_at(head, pe_offset.saturating_add(6)).ok_or(NotAnImage::Truncated)?;
    let optional_header_bytes =
        u16_at(head, pe_offset.saturating_add(20)).ok_or(NotAnImage::Truncated)?;
    if slice(head, pe_offset, 4) != Some(b"PE\0\0") {
        return Err(NotAnImage::Pe);
    }
    let table_offset = pe_offset.saturating_add(24).saturating_add(optional_header_bytes);
    let mut sections = Vec::new();
    for index in 0..count {
        let at = table_offset.saturating_add(index.saturating_mul(SECTION_HEADER_BYTES));
        let name = slice(head, at, 8).ok_or(NotAnImage::Truncated)?;
        sections.push(Section {
            name: String::from_utf8_lossy(name).trim_end_matches('\0').to_owned(),
            address: read_u32(at.saturating_add(12))?,
            offset: read_u32(at.saturating_add(20))?,
            // The virtual size may exceed the data, and the raw size includes padding.
            length: read_u32(at.saturating_add(8))?.min(read_u32(at.saturating_add(16))?),
        });
    }
    Ok(sections)
}

/// Returns the message that an image signature covers.
pub fn signed_line(sha256: &[u8; 32]) -> String {
    format!("podium os image sha256:{}", hex::encode(sha256))
}

fn unhex(text: &str) -> Option<[u8; 32]> {
    let mut digest = [0; 32];
    if text.len() != 64 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    for (at, byte) in (0..).step_by(2).zip(&mut digest) {
        *byte = u8::from_str_radix(text.get(at..)?.get(..2)?, 16).ok()?;
    }
    Some(digest)
}

fn slice(bytes: &[u8], at: usize, length: usize) -> Option<&[u8]> {
    bytes.get(at..at.checked_add(length)?)
}

fn u16_at(bytes: &[u8], at: usize) -> Option<usize> {
    slice(bytes, at, 2)?.try_into().ok().map(u16::from_le_bytes).map(usize::from)
}

fn u32_at(bytes: &[u8], at: usize) -> Option<usize> {
    let number = slice(bytes, at, 4)?.try_into().ok().map(u32::from_le_bytes)?;
    usize::try_from(number).ok()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    fn manifest() -> Manifest {
        Manifest {
            version: OsVersion { major: 0, minor: 2, patch: 0 },
            build: Some(BuildId(0xb1)),
            architecture: "amd64".to_owned(),
            config: 1,
            store: 2,
            drivers: ["nvme", "virtio_blk"].map(str::to_owned).into(),
            bios: true,
            contents: [(".linux".to_owned(), [7; 32])].into(),
            record: Some(BuildRecord {
                options: vec!["--extension=a\nbuild=1\n.linux=b".to_owned()],
                ..BuildRecord::default()
            }),
        }
    }

    /// Builds a minimal PE file with one section.
    pub(crate) fn image(name: &[u8; 8], contents: &[u8]) -> Vec<u8> {
        let mut file = vec![0; 0x200];
        let mut put = |at: usize, value: &[u8]| {
            file.iter_mut().skip(at).zip(value).for_each(|(to, from)| *to = *from);
        };
        let length = u32::try_from(contents.len()).expect("small").to_le_bytes();
        put(0, b"MZ");
        put(0x3c, &0x80_u32.to_le_bytes());
        put(0x80, b"PE\0\0");
        put(0x86, &1_u16.to_le_bytes());
        put(0x98, name);
        put(0xa0, &length);
        put(0xa8, &0x400_u32.to_le_bytes());
        put(0xac, &0x200_u32.to_le_bytes());
        file.extend_from_slice(contents);
        file
    }

    #[test]
    fn versions_compare_numerically_and_must_be_canonical() {
        let version = |text: &str| text.parse::<OsVersion>();
        assert!(version("0.10.0").expect("a version") > version("0.9.9").expect("a version"));
        assert_eq!(
            version("65535.0.10").map(|version| version.to_string()),
            Ok("65535.0.10".into())
        );
        for wrong in [
            "",
            "1.2",
            "1.2.3.4",
            "01.2.3",
            "+1.2.3",
            "1.2.3 ",
            "1.2.x",
            "65535.0.100",
            "1.2.3-rc1",
        ] {
            assert!(version(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn manifest_round_trips_and_ignores_unknown_keys() {
        let text = manifest().to_text() + "future=1\n";
        let file = image(b".podium\0", text.as_bytes());
        assert_eq!(Manifest::read(&file), Ok(manifest()));
        let cut = file.get(..file.len() - 1).unwrap_or_default();
        assert_eq!(Manifest::read(cut), Err(NotAnImage::Truncated));
    }

    /// Version 0.4.0 ignores an unknown key, unless it starts with a dot.
    #[test]
    fn build_record_adds_only_one_line_with_a_new_key() {
        let text = manifest().to_text();
        let known = text.split_inclusive('\n').filter(|line| !line.starts_with("record="));
        assert_eq!(String::from_iter(known), Manifest { record: None, ..manifest() }.to_text());
    }

    #[test]
    fn invalid_image_is_rejected_with_reason() {
        assert_eq!(Manifest::read(b"#!/bin/sh"), Err(NotAnImage::Pe));
        assert_eq!(Manifest::read(b"MZ"), Err(NotAnImage::Truncated));
        assert_eq!(Manifest::read(&image(b".text\0\0\0", b"x")), Err(NotAnImage::Foreign));
        let without = manifest().to_text().replace("store=2", "store=many");
        let file = image(b".podium\0", without.as_bytes());
        assert_eq!(Manifest::read(&file), Err(NotAnImage::Field("store")));
    }

    #[test]
    fn signed_message_contains_digest() {
        assert_eq!(signed_line(&[0xab; 32]), format!("podium os image sha256:{}", "ab".repeat(32)));
    }

    #[test]
    fn os_manifest_format_matches_its_fixtures() {
        let text = "version=0.1.0\narchitecture=amd64\nconfig=5\nstore=3\ndrivers=igb nbd\n";
        let text = format!("{text}.linux={}\n", "ab".repeat(32));
        let rewritten = |more| Manifest::parse(&format!("{text}{more}")).expect("valid").to_text();
        let record = r#"record={"options":["--firmware"],"parameters":["a=b"],"runtimes":["runsc"],"firmware":{"ice":["ice.pkg"]}}"#;
        podium_formats::Format::new("os-manifest", 4)
            .bytes("section", SECTION)
            .bytes("text", rewritten(""))
            .bytes("with-build-id", rewritten("build=0123456789ab\n"))
            .bytes("with-bios", rewritten("bios=true\n"))
            .bytes("with-record", rewritten(record))
            .check();
    }
}

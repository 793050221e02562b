//! Image lock file: pins every Debian package in the image.
//!
//! Each line describes one input as `role package version sha256 size_bytes path sha1`. `#` starts a comment. A
//! [`Role`] appears at most once. Lock files of version 0.1.0 have neither path nor SHA-1, and have a line for
//! `mke2fs`, which is ignored.

use std::collections::BTreeMap;
use std::fmt;

use podium_init::Architecture;

/// The lock file of the source tree that this program was built from.
pub const BUILT_IN: &str = include_str!("../podium-image.lock");

/// Purpose of a build input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// The kernel and its modules, for virtual machines.
    Kernel,
    /// The kernel and its modules, with drivers for bare metal.
    MetalKernel,
    /// systemd's EFI stub and boot manager.
    Boot,
    /// The public certificate authorities.
    Certificates,
    Arm64Kernel,
    Arm64MetalKernel,
    Arm64Boot,
    IntelMicrocode,
    AmdMicrocode,
    /// The static e2fsck.
    Fsck,
    Arm64Fsck,
    /// GPU firmware.
    IntelGraphics,
    AmdGraphics,
    /// The boot loader for BIOS.
    Grub,
}

impl Role {
    /// All roles, in lock file order.
    pub const ALL: [Self; 14] = [
        Self::Kernel,
        Self::MetalKernel,
        Self::Boot,
        Self::Certificates,
        Self::Arm64Kernel,
        Self::Arm64MetalKernel,
        Self::Arm64Boot,
        Self::IntelMicrocode,
        Self::AmdMicrocode,
        Self::Fsck,
        Self::Arm64Fsck,
        Self::IntelGraphics,
        Self::AmdGraphics,
        Self::Grub,
    ];

    /// The role's keyword in the lock file.
    pub fn word(self) -> &'static str {
        match self {
            Self::Kernel => "kernel",
            Self::MetalKernel => "metal-kernel",
            Self::Boot => "boot",
            Self::Certificates => "certificates",
            Self::Arm64Kernel => "arm64-kernel",
            Self::Arm64MetalKernel => "arm64-metal-kernel",
            Self::Arm64Boot => "arm64-boot",
            Self::IntelMicrocode => "intel-microcode",
            Self::AmdMicrocode => "amd-microcode",
            Self::Fsck => "fsck",
            Self::Arm64Fsck => "arm64-fsck",
            Self::IntelGraphics => "intel-graphics",
            Self::AmdGraphics => "amd-graphics",
            Self::Grub => "grub",
        }
    }

    /// The package that tracks the newest version of this input. For kernels, this is the series' meta-package.
    pub fn series(self) -> &'static str {
        match self {
            Self::Kernel => "linux-image-6.12-cloud-amd64",
            Self::MetalKernel => "linux-image-6.12-amd64",
            Self::Arm64Kernel => "linux-image-6.12-cloud-arm64",
            Self::Arm64MetalKernel => "linux-image-6.12-arm64",
            Self::Boot | Self::Arm64Boot => "systemd-boot-efi",
            Self::Certificates => "ca-certificates",
            Self::IntelMicrocode => "intel-microcode",
            Self::AmdMicrocode => "amd64-microcode",
            Self::Fsck | Self::Arm64Fsck => "e2fsck-static",
            Self::IntelGraphics => "firmware-intel-graphics",
            Self::AmdGraphics => "firmware-amd-graphics",
            Self::Grub => "grub-pc-bin",
        }
    }

    /// The counterpart of this amd64 role in an image for `architecture`.
    pub fn on(self, architecture: Architecture) -> Self {
        match (architecture, self) {
            (Architecture::Arm64, Self::Kernel) => Self::Arm64Kernel,
            (Architecture::Arm64, Self::MetalKernel) => Self::Arm64MetalKernel,
            (Architecture::Arm64, Self::Boot) => Self::Arm64Boot,
            (Architecture::Arm64, Self::Fsck) => Self::Arm64Fsck,
            _ => self,
        }
    }

    /// The SPDX licence of the files that an image takes from the package.
    pub(crate) fn licence(self) -> &'static str {
        match self {
            Self::Kernel
            | Self::MetalKernel
            | Self::Arm64Kernel
            | Self::Arm64MetalKernel
            | Self::Fsck
            | Self::Arm64Fsck => "GPL-2.0-only",
            Self::Boot | Self::Arm64Boot => "LGPL-2.1-or-later",
            Self::Grub => "GPL-3.0-or-later",
            Self::Certificates => "MPL-2.0",
            Self::IntelMicrocode | Self::AmdMicrocode | Self::IntelGraphics | Self::AmdGraphics => {
                "LicenseRef-proprietary"
            }
        }
    }

    /// The architecture whose package index lists this input.
    pub(crate) fn architecture(self) -> Architecture {
        match self {
            Self::Arm64Kernel | Self::Arm64MetalKernel | Self::Arm64Boot | Self::Arm64Fsck => {
                Architecture::Arm64
            }
            _ => Architecture::Amd64,
        }
    }

    /// The component of the Debian archive that has this input.
    pub(crate) fn component(self) -> &'static str {
        match self {
            Self::IntelMicrocode | Self::AmdMicrocode | Self::IntelGraphics | Self::AmdGraphics => {
                "non-free-firmware"
            }
            _ => "main",
        }
    }
}

/// One locked input.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Input {
    /// Debian's package name.
    pub package: String,
    /// Debian's version.
    pub version: String,
    /// Checksum of the package file.
    pub sha256: String,
    /// Size of the package file.
    pub size_bytes: u64,
    /// The file's path in the archive, such as `pool/main/s/systemd/…`. Empty if unknown.
    pub path: String,
    /// The file's name in Debian's snapshot archive; it verifies nothing. Empty if unknown.
    pub sha1: String,
}

/// All locked inputs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lock {
    pub inputs: BTreeMap<Role, Input>,
}

/// Error parsing a lock file.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum LockError {
    /// A line has the wrong fields.
    #[error("line {line} of the lock file: {reason}")]
    Line {
        /// 1-based line number.
        line: usize,
        reason: LineError,
    },
    /// A role has no line.
    #[error("the lock file has no line for {0:?}; `podium image pin` writes one")]
    Missing(&'static str),
}

/// The fault in one line of a lock file.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum LineError {
    #[error("unknown role {0:?}")]
    UnknownRole(String),
    #[error("duplicate role {}", .0.word())]
    DuplicateRole(Role),
    #[error("{0} is missing")]
    MissingField(&'static str),
    #[error("{text:?} is not a valid {algorithm}")]
    InvalidDigest { text: String, algorithm: &'static str },
    #[error("the size is not a number")]
    InvalidSize(#[source] std::num::ParseIntError),
    #[error("the path {0:?} is not below pool/")]
    PathOutsidePool(String),
    #[error("unexpected extra field {0:?}")]
    ExtraField(String),
}

impl Lock {
    /// Parses a lock file.
    pub fn parse(text: &str) -> Result<Self, LockError> {
        let mut inputs = BTreeMap::new();
        for (number, line) in text.trim_start_matches('\u{feff}').lines().enumerate() {
            let line = line.split('#').next().unwrap_or_default();
            // Skip blank lines, and the role `mke2fs`, which is accepted but unused.
            if matches!(line.split_whitespace().next(), None | Some("mke2fs")) {
                continue;
            }
            let (role, input) =
                parse_line(line).map_err(|reason| LockError::Line { line: number + 1, reason })?;
            if inputs.insert(role, input).is_some() {
                return Err(LockError::Line {
                    line: number + 1,
                    reason: LineError::DuplicateRole(role),
                });
            }
        }
        Ok(Self { inputs })
    }

    /// Returns the input for `role`.
    pub fn input(&self, role: Role) -> Result<&Input, LockError> {
        self.inputs.get(&role).ok_or(LockError::Missing(role.word()))
    }
}

impl fmt::Display for Lock {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(
            "# Debian inputs of the OS image: role, package, version, SHA-256, size, path in the archive, and SHA-1 for snapshot.debian.org.\n\
             # `podium image pin` renews this file.\n",
        )?;
        for (role, Input { package, version, sha256, size_bytes, path, sha1 }) in &self.inputs {
            let line =
                format!("{} {package} {version} {sha256} {size_bytes} {path} {sha1}", role.word());
            writeln!(out, "{}", line.trim_end())?;
        }
        Ok(())
    }
}

fn parse_line(line: &str) -> Result<(Role, Input), LineError> {
    let mut fields = line.split_whitespace();
    let word = fields.next().unwrap_or_default();
    let role = Role::ALL
        .into_iter()
        .find(|role| role.word() == word)
        .ok_or_else(|| LineError::UnknownRole(word.to_owned()))?;
    let mut required = |name| fields.next().ok_or(LineError::MissingField(name));
    let input = Input {
        package: required("the package")?.to_owned(),
        version: required("the version")?.to_owned(),
        sha256: parse_digest(required("the sha256")?, "sha256", 64)?,
        size_bytes: required("the size")?.parse().map_err(LineError::InvalidSize)?,
        path: fields.next().unwrap_or_default().to_owned(),
        sha1: match fields.next() {
            Some(text) => parse_digest(text, "sha1", 40)?,
            None => String::new(),
        },
    };
    if !input.path.is_empty() && (!input.path.starts_with("pool/") || input.path.contains("/../")) {
        return Err(LineError::PathOutsidePool(input.path));
    }
    match fields.next() {
        Some(extra) => Err(LineError::ExtraField(extra.to_owned())),
        None => Ok((role, input)),
    }
}

fn parse_digest(text: &str, algorithm: &'static str, digits: usize) -> Result<String, LineError> {
    if text.len() != digits || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(LineError::InvalidDigest { text: text.to_owned(), algorithm });
    }
    Ok(text.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn built_in_lock_file_locates_every_role_and_round_trips() {
        let lock = Lock::parse(BUILT_IN).expect("a good lock");
        for role in Role::ALL {
            let input = lock.input(role).expect("a line");
            let architectures = [role.architecture().name(), "all"];
            assert!(architectures.iter().any(|it| input.path.ends_with(&format!("_{it}.deb"))));
            assert_eq!(input.sha1.len(), 40);
        }
        assert_eq!(lock.to_string(), BUILT_IN);
    }

    #[test]
    fn lock_file_of_version_0_1_0_is_read() {
        let sha = "A".repeat(64);
        let text = format!("# head\r\nkernel linux 6.12-1 {sha} 5\r\nmke2fs e2fsprogs 1.47\r\n");
        let lock = Lock::parse(&text).expect("a good lock");
        assert_eq!(lock.input(Role::Kernel).expect("a line").sha256, "a".repeat(64));
        assert_eq!(lock.input(Role::Arm64Boot), Err(LockError::Missing("arm64-boot")));
        assert_eq!(Lock::parse(&lock.to_string()), Ok(lock));
    }

    #[test]
    fn parse_error_reports_line_number_and_field() {
        for (rest, reason) in [
            ("six", "the size is not a number"),
            ("6 pool/../../x", r#"the path "pool/../../x" is not below pool/"#),
            ("6 pool/x 12", r#""12" is not a valid sha1"#),
        ] {
            let text = format!("\nboot sd 252 {} {rest}", "a".repeat(64));
            let error = Lock::parse(&text).expect_err("an invalid line");
            assert_eq!(error.to_string(), format!("line 2 of the lock file: {reason}"));
        }
    }
}

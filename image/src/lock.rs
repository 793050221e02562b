//! Image lock file: pins every Debian package in the image, and the one host tool that affects its contents.
//!
//! Each line describes one input as `role package version sha256 size_bytes`; a tool has only the first three fields. `#` starts a comment.
//! Each [`Role`] appears exactly once.

use std::collections::BTreeMap;
use std::fmt::Write as _;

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
    /// The build host's e2fsprogs. A different version may lay out the ext4 template differently.
    Mke2fs,
}

impl Role {
    /// All roles, in lock file order.
    pub const ALL: [Self; 5] =
        [Self::Kernel, Self::MetalKernel, Self::Boot, Self::Certificates, Self::Mke2fs];

    /// The role's keyword in the lock file.
    pub fn word(self) -> &'static str {
        match self {
            Self::Kernel => "kernel",
            Self::MetalKernel => "metal-kernel",
            Self::Boot => "boot",
            Self::Certificates => "certificates",
            Self::Mke2fs => "mke2fs",
        }
    }

    /// The package that tracks the newest version of this input. For kernels, this is the series' meta-package.
    pub fn series(self) -> &'static str {
        match self {
            Self::Kernel => "linux-image-6.12-cloud-amd64",
            Self::MetalKernel => "linux-image-6.12-amd64",
            Self::Boot => "systemd-boot-efi",
            Self::Certificates => "ca-certificates",
            Self::Mke2fs => "e2fsprogs",
        }
    }

    /// Returns true for a package from the archive, and false for a build host tool.
    pub fn is_downloaded(self) -> bool {
        match self {
            Self::Kernel | Self::MetalKernel | Self::Boot | Self::Certificates => true,
            Self::Mke2fs => false,
        }
    }
}

/// One locked input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Input {
    /// Debian's package name.
    pub package: String,
    /// Debian's version.
    pub version: String,
    /// Checksum of the package file; empty for a tool.
    pub sha256: String,
    /// Size of the package file; 0 for a tool.
    pub size_bytes: u64,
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
        reason: String,
    },
    /// A role has no line.
    #[error("the lock file has no line for {0:?}; `podium image pin` writes one")]
    Missing(&'static str),
}

impl Lock {
    /// Parses a lock file.
    pub fn parse(text: &str) -> Result<Self, LockError> {
        let mut inputs = BTreeMap::new();
        for (number, line) in text.lines().enumerate() {
            let line = line.split('#').next().unwrap_or_default().trim();
            if line.is_empty() {
                continue;
            }
            let (role, input) =
                parse_line(line).map_err(|reason| LockError::Line { line: number + 1, reason })?;
            if inputs.insert(role, input).is_some() {
                return Err(LockError::Line {
                    line: number + 1,
                    reason: format!("duplicate role {}", role.word()),
                });
            }
        }
        if let Some(missing) = Role::ALL.into_iter().find(|role| !inputs.contains_key(role)) {
            return Err(LockError::Missing(missing.word()));
        }
        Ok(Self { inputs })
    }

    /// Returns the input for `role`.
    pub fn input(&self, role: Role) -> Result<&Input, LockError> {
        self.inputs.get(&role).ok_or(LockError::Missing(role.word()))
    }
}

impl std::fmt::Display for Lock {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut text = String::from(
            "# Every Debian input of the OS image: role, package, version, sha256 and size of the package file.\n\
             # `podium image pin` renews it from the archive that apt knows.\n",
        );
        for (role, input) in &self.inputs {
            let Input { package, version, sha256, size_bytes } = input;
            if role.is_downloaded() {
                writeln!(text, "{} {package} {version} {sha256} {size_bytes}", role.word())?;
            } else {
                writeln!(text, "{} {package} {version}", role.word())?;
            }
        }
        out.write_str(&text)
    }
}

fn parse_line(line: &str) -> Result<(Role, Input), String> {
    let mut fields = line.split_whitespace();
    let word = fields.next().unwrap_or_default();
    let role = Role::ALL
        .into_iter()
        .find(|role| role.word() == word)
        .ok_or(format!("unknown role {word:?}"))?;
    let mut next =
        |what: &str| fields.next().map(str::to_owned).ok_or(format!("{what} is missing"));
    let package = next("the package")?;
    let version = next("the version")?;
    let (mut sha256, mut size_bytes) = (String::new(), 0);
    if role.is_downloaded() {
        sha256 = next("the sha256")?;
        if sha256.len() != 64 || !sha256.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(format!("{sha256:?} is not a valid sha256"));
        }
        size_bytes =
            next("the size")?.parse().map_err(|_| "the size is not a number".to_owned())?;
    }
    match fields.next() {
        Some(extra) => Err(format!("unexpected extra field {extra:?}")),
        None => Ok((role, Input { package, version, sha256, size_bytes })),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> String {
        let sha = "a".repeat(64);
        format!(
            "# head\nkernel linux 6.12-1 {sha} 5\nboot sd 252 {sha} 6\ncertificates ca 1 {sha} 7\nmke2fs e2fsprogs 1.47\n\
             metal-kernel linux 6.12-1 {sha} 8\n"
        )
    }

    #[test]
    fn lock_file_round_trips() {
        let lock = Lock::parse(&example()).expect("a good lock");
        assert_eq!(Lock::parse(&lock.to_string()), Ok(lock));
    }

    #[test]
    fn lock_file_with_missing_role_is_rejected() {
        let text = example().replace("boot sd", "# boot sd");
        assert_eq!(Lock::parse(&text), Err(LockError::Missing("boot")));
    }

    #[test]
    fn parse_error_reports_line_number() {
        let text = example().replace(" 6\n", " six\n");
        let reason = "the size is not a number".to_owned();
        assert_eq!(Lock::parse(&text), Err(LockError::Line { line: 3, reason }));
    }
}

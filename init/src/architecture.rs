//! The CPU architectures that Podium runs on, and their names in Kubernetes, Linux, Rust and UEFI.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A CPU architecture. Displayed and serialized as Kubernetes names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "&'static str", try_from = "String")]
pub enum Architecture {
    Amd64,
    Arm64,
}

/// Error parsing an architecture.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a supported architecture: expected amd64 or arm64")]
pub struct UnknownArchitecture(String);

impl Architecture {
    pub const ALL: [Self; 2] = [Self::Amd64, Self::Arm64];

    /// The architecture that this program was compiled for.
    #[cfg(target_arch = "x86_64")]
    pub const HOST: Self = Self::Amd64;
    /// The architecture that this program was compiled for.
    #[cfg(target_arch = "aarch64")]
    pub const HOST: Self = Self::Arm64;

    /// The name in Kubernetes, OCI images and Debian.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    /// The name that `uname -m` prints, which QEMU and GNU triplets also use.
    pub const fn kernel_name(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }

    /// The target of the image's binaries.
    pub const fn rust_target(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64-unknown-linux-gnu",
            Self::Arm64 => "aarch64-unknown-linux-gnu",
        }
    }

    /// The UEFI machine type, as in `BOOTX64.EFI`. systemd's file names have it in lower case.
    pub const fn efi_suffix(self) -> &'static str {
        match self {
            Self::Amd64 => "X64",
            Self::Arm64 => "AA64",
        }
    }

    /// The `Machine` field of a PE file's COFF header.
    pub const fn pe_machine(self) -> u16 {
        match self {
            Self::Amd64 => 0x8664,
            Self::Arm64 => 0xaa64,
        }
    }

    /// The `e_machine` field of an ELF header.
    pub const fn elf_machine(self) -> u16 {
        match self {
            Self::Amd64 => 62,
            Self::Arm64 => 183,
        }
    }

    pub fn from_pe_machine(machine: u16) -> Option<Self> {
        Self::ALL.into_iter().find(|architecture| architecture.pe_machine() == machine)
    }

    pub fn from_elf_machine(machine: u16) -> Option<Self> {
        Self::ALL.into_iter().find(|architecture| architecture.elf_machine() == machine)
    }
}

impl fmt::Display for Architecture {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(self.name())
    }
}

impl FromStr for Architecture {
    type Err = UnknownArchitecture;

    fn from_str(text: &str) -> Result<Self, UnknownArchitecture> {
        match text.to_ascii_lowercase().as_str() {
            "amd64" | "x86_64" | "x86-64" | "x64" => Ok(Self::Amd64),
            "arm64" | "aarch64" | "aa64" => Ok(Self::Arm64),
            _ => Err(UnknownArchitecture(text.to_owned())),
        }
    }
}

impl TryFrom<String> for Architecture {
    type Error = UnknownArchitecture;

    fn try_from(text: String) -> Result<Self, UnknownArchitecture> {
        text.parse()
    }
}

impl From<Architecture> for &'static str {
    fn from(architecture: Architecture) -> Self {
        architecture.name()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn architecture_parses_from_each_of_its_names() {
        for architecture in Architecture::ALL {
            for name in [architecture.name(), architecture.kernel_name(), architecture.efi_suffix()]
            {
                assert_eq!(name.parse(), Ok(architecture));
            }
        }
        let error = "arm".parse::<Architecture>().expect_err("32-bit ARM").to_string();
        assert_eq!(error, r#""arm" is not a supported architecture: expected amd64 or arm64"#);
    }

    #[test]
    fn architecture_serializes_as_its_kubernetes_name() {
        let read: Architecture = serde_json::from_str(r#""aarch64""#).expect("an architecture");
        assert_eq!(serde_json::to_string(&read).expect("JSON"), r#""arm64""#);
    }

    #[test]
    fn host_architecture_matches_the_test_binary() {
        let program = std::fs::read("/proc/self/exe").expect("the test binary");
        let machine = u16::from_le_bytes([program[18], program[19]]);
        assert_eq!(Architecture::from_elf_machine(machine), Some(Architecture::HOST));
        assert_eq!(Architecture::HOST.kernel_name(), std::env::consts::ARCH);
    }
}

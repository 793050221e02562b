//! QEMU accelerator detection: KVM if it works, otherwise software emulation (TCG).
//!
//! Nested and restricted hosts may offer a `/dev/kvm` that cannot run a stock kernel. The probe therefore boots the
//! image's kernel without a root file system, and selects KVM only if the kernel gets as far as failing to mount the
//! root.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use podium_init::Architecture;

use crate::boot::OsImage;
use crate::process::Child;
use crate::vm::platform;

/// The CPU virtualization mode of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Accelerator {
    /// Hardware virtualization.
    Kvm,
    /// QEMU's software emulation.
    Tcg,
    /// No virtualization: the [native provider](crate::native).
    Native,
}

/// With working KVM the probe takes well under a second. With broken KVM it hangs.
const PROBE_DEADLINE: Duration = Duration::from_secs(8);

/// The TCG CPU model: all instructions, so that any container runs, minus features that slow emulation. Linux treats
/// this CPU family as non-speculating, which is true of TCG, and skips retpolines. `erms` makes memory copies bytewise,
/// `la57` adds a page table level, and the others are checked on each access. This cuts pod start time by a third.
const EMULATED_AMD64: &str = "max,vendor=CentaurHauls,family=5,-erms,-la57,-mpx,-smap,-pku,-pks";
/// Likewise for arm64. Pointer authentication runs a cipher on each function call, and SVE and SME enlarge each context
/// switch. The models of real cores would make Linux enable Spectre and Meltdown mitigations.
const EMULATED_ARM64: &str = "max,pauth=off,sve=off,sme=off,lpa2=off";

impl Accelerator {
    /// Detects the accelerator that can run `image`. Also returns the reason, for display.
    #[must_use]
    pub fn detect(image: &OsImage) -> (Self, String) {
        match kvm_unusable_reason(image) {
            None => (Self::Kvm, "KVM: a trial boot of the kernel worked".to_owned()),
            Some(reason) => (Self::Tcg, format!("software emulation: {reason}")),
        }
    }

    /// Returns the QEMU arguments. TCG uses one thread per machine: before QEMU 8.1 (Debian 12 has 7.2), multi-threaded
    /// TCG can translate an instruction while another vCPU rewrites it, so a self-patching kernel crashes on `int3`.
    /// Single-vCPU machines and clusters lose no speed.
    #[must_use]
    pub fn arguments(self, architecture: Architecture) -> Vec<&'static str> {
        match self {
            Self::Kvm => vec!["-accel", "kvm", "-cpu", "host"],
            Self::Tcg => vec!["-accel", "tcg,thread=single", "-cpu", emulated(architecture)],
            Self::Native => Vec::new(),
        }
    }

    /// Returns the accelerator for a guest on a host that has this one. KVM runs only the host's architecture.
    #[must_use]
    pub fn for_guest(self, architecture: Architecture) -> Self {
        if self == Self::Kvm && architecture != Architecture::HOST { Self::Tcg } else { self }
    }

    /// Returns the CPU model that guests see.
    #[must_use]
    pub fn processor(self, architecture: Architecture) -> Option<String> {
        match self {
            Self::Kvm | Self::Native => {
                let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").ok()?;
                let is_model = |line: &&str| {
                    ["model name", "CPU part"].iter().any(|prefix| line.starts_with(prefix))
                };
                Some(cpuinfo.lines().find(is_model)?.split_once(':')?.1.trim().to_owned())
            }
            Self::Tcg => Some(emulated(architecture).to_owned()),
        }
    }

    /// Timeout multiplier relative to real hardware. A kernel reaches PID 1 in 2.4 s under TCG and about 0.3 s under
    /// KVM, and three emulated machines may share two cores.
    #[must_use]
    pub fn timeout_multiplier(self) -> u32 {
        match self {
            Self::Kvm | Self::Native => 1,
            Self::Tcg => 10,
        }
    }

    /// The machine config's `timings.factor`. It is lower than [`Self::timeout_multiplier`] because emulation delays
    /// messages less than a boot. It is low enough for a failed leader's pods to run elsewhere within a minute: 5 s for
    /// the election, 17.5 s of missed heartbeats, and pod startup.
    #[must_use]
    pub fn timings_factor(self) -> u32 {
        match self {
            Self::Kvm | Self::Native => 1,
            Self::Tcg => 5,
        }
    }
}

fn emulated(architecture: Architecture) -> &'static str {
    match architecture {
        Architecture::Amd64 => EMULATED_AMD64,
        Architecture::Arm64 => EMULATED_ARM64,
    }
}

/// Returns the reason why KVM is unusable, or `None` if it works.
fn kvm_unusable_reason(image: &OsImage) -> Option<String> {
    match image.architecture() {
        Ok(Architecture::HOST) => {}
        Ok(guest) => {
            return Some(format!("the image is {guest} and the host {}", Architecture::HOST));
        }
        Err(error) => return Some(format!("{error:#}")),
    }
    let device = std::fs::OpenOptions::new().read(true).write(true).open("/dev/kvm");
    if let Err(error) = device {
        return Some(format!("/dev/kvm: {error}"));
    }
    let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    if cfg!(target_arch = "x86_64") && !has_virtualisation(&cpuinfo) {
        return Some(
            "/dev/kvm exists, but the CPU has neither the vmx nor the svm flag".to_owned(),
        );
    }
    match trial_boot(&image.kernel()) {
        Ok(true) => None,
        Ok(false) => Some("/dev/kvm exists, but a test boot of the kernel failed".to_owned()),
        Err(error) => Some(format!("cannot run a test boot under KVM: {error:#}")),
    }
}

fn has_virtualisation(cpuinfo: &str) -> bool {
    let flags = cpuinfo.lines().find_map(|line| line.strip_prefix("flags"));
    flags.is_some_and(|flags| flags.split_whitespace().any(|flag| flag == "vmx" || flag == "svm"))
}

/// Boots the kernel under KVM without a root file system. Returns whether it got as far as trying to mount one.
fn trial_boot(kernel: &Path) -> anyhow::Result<bool> {
    let folder = tempfile::tempdir()?;
    let console = folder.path().join("console");
    let mut command = Command::new(platform::program(Architecture::HOST));
    command
        .args([
            "-machine",
            platform::machine(Architecture::HOST),
            "-m",
            "256",
            "-nodefaults",
            "-no-user-config",
        ])
        .args(["-display", "none", "-no-reboot"])
        .args(Accelerator::Kvm.arguments(Architecture::HOST))
        .arg("-serial")
        .arg(format!("file:{}", console.display()))
        .arg("-kernel")
        .arg(kernel)
        .args(["-append", &format!("console={} panic=-1", platform::console(Architecture::HOST))])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    // With -no-reboot, QEMU exits when the kernel panics for lack of a root file system.
    let mut child = Child::spawn(command)?;
    let ended = child.wait_for(PROBE_DEADLINE)?;
    let output = std::fs::read(&console).unwrap_or_default();
    Ok(ended.is_some() && String::from_utf8_lossy(&output).contains("Unable to mount root fs"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn virtualization_detection_matches_whole_cpu_flags() {
        assert!(has_virtualisation("processor : 0\nflags\t\t: fpu vme svm lm\n"));
        assert!(has_virtualisation("flags : vmx\n"));
        assert!(!has_virtualisation("flags : fpu svm_lock lm\nbugs : vmx\n"));
        assert!(!has_virtualisation(""));
    }

    #[test]
    fn kvm_runs_only_guests_of_the_host_architecture() {
        for guest in Architecture::ALL {
            let is_kvm = Accelerator::Kvm.for_guest(guest) == Accelerator::Kvm;
            assert_eq!(is_kvm, guest.kernel_name() == std::env::consts::ARCH);
        }
    }
}

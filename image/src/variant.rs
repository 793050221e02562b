//! Image variants: build options that distinguish images of the same version.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::ensure;
use podium_init::Architecture;
use podium_init::hardware::matches;
use podium_init::os_image::parameter_name;

use crate::graphics::GpuVendor;
use crate::lock::Role;
use crate::microcode::CpuVendor;
use crate::secure_boot::Signer;

mod kernel_parameters;
mod options;

/// The kernel keeps 2,047 bytes of its command line, and GRUB adds two parameters.
const COMMAND_LINE_BYTES_MAX: usize = 1900;
const SCREEN_CONSOLE: &str = "console=tty0";

/// The Raspberry Pi 4 family, and the servers that have a device tree. Newer servers describe themselves with ACPI
/// only.
const DEVICE_TREES: [&str; 5] =
    ["broadcom/bcm2711-*", "amd/amd-*", "apm/*", "cavium/*", "hisilicon/hip*"];

/// Kernel parameters that keep root from changing the running kernel. Only modules that Debian has signed can then be
/// loaded.
pub(crate) const LOCKDOWN: &str = " lockdown=integrity module.sig_enforce=1";

/// Target hardware of an image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Hardware {
    /// A small image for clouds and test rigs, whose devices are paravirtual.
    #[default]
    Cloud,
    /// Servers, mini PCs and the Raspberry Pi 4, and virtual machines with emulated or passed-through devices.
    Metal,
}

impl Hardware {
    pub(crate) fn kernel(self) -> Role {
        match self {
            Self::Cloud => Role::Kernel,
            Self::Metal => Role::MetalKernel,
        }
    }
}

/// The default is the image that `make image` builds.
#[derive(Clone, Debug)]
pub struct Variant {
    pub architecture: Architecture,
    pub hardware: Hardware,
    /// A kernel series or version from Debian's backports, in place of the locked kernel.
    pub kernel: Option<String>,
    /// A directory laid out like `/lib/firmware`. The image gets the files that its drivers name.
    pub firmware: Option<PathBuf>,
    /// Vendors whose CPU microcode the kernel loads at boot.
    pub microcode: BTreeSet<CpuVendor>,
    /// Vendors whose GPU drivers and firmware the image has.
    pub graphics: BTreeSet<GpuVendor>,
    /// Additional modules from the kernel package.
    pub modules: Vec<String>,
    /// The files that describe the [extensions](crate::extension).
    pub extensions: Vec<PathBuf>,
    /// Parameters to append to the kernel command line.
    pub kernel_parameters: Vec<String>,
    /// `PORT[,SPEED]` or `none`, in place of the architecture's usual serial console.
    pub serial_console: Option<String>,
    /// URL from which an unconfigured machine fetches its config.
    pub config_url: Option<String>,
    /// Key for the Secure Boot and TPM policy signatures.
    pub signer: Option<Signer>,
    /// Whether the boot manager automatically enrolls the signer's keys in firmware that has none.
    pub enrols: bool,
    /// Whether root may load unsigned modules and otherwise change the running kernel.
    pub no_lockdown: bool,
    /// Whether the kernel isolates its page tables only on CPUs with Meltdown, instead of on all.
    pub no_forced_pti: bool,
}

impl Default for Variant {
    fn default() -> Self {
        Self {
            architecture: Architecture::HOST,
            hardware: Hardware::default(),
            kernel: None,
            firmware: None,
            microcode: BTreeSet::new(),
            graphics: BTreeSet::new(),
            modules: Vec::new(),
            extensions: Vec::new(),
            kernel_parameters: Vec::new(),
            serial_console: None,
            config_url: None,
            signer: None,
            enrols: false,
            no_lockdown: false,
            no_forced_pti: false,
        }
    }
}

impl Variant {
    /// Returns the size of the EFI system partition: two images plus a third being written. GPU firmware gets twice the
    /// space, and so does arm64, whose kernel is not compressed.
    pub(crate) fn esp_bytes(&self) -> u64 {
        let mebibytes = if self.graphics.is_empty() { 256 } else { 512 };
        (if self.architecture == Architecture::Arm64 { 2 * mebibytes } else { mebibytes }) << 20
    }

    pub(crate) fn command_line(&self, has_own_modules: bool) -> anyhow::Result<String> {
        let mut line = command_line(self.architecture, self.hardware);
        if self.no_forced_pti {
            line = line.replace(" pti=on", "");
        }
        if !self.no_lockdown && !has_own_modules {
            line += LOCKDOWN;
        }
        let mut parameters: Vec<String> = line.split(' ').map(str::to_owned).collect();
        if self.serial_console.is_some() {
            parameters.retain(|parameter| parameter_name(parameter) != "console");
        }
        // Of two values for one parameter, the kernel usually takes the later.
        parameters.extend(self.list_added_parameters()?);
        if let Some(url) = &self.config_url {
            let is_url = url.starts_with("https://") || url.starts_with("http://");
            let is_word = url.chars().all(|c| c.is_ascii_graphic() && c != '"');
            ensure!(
                is_url && is_word,
                "{url:?} is not an HTTP(S) URL that can be put on the kernel command line"
            );
            parameters.push(format!("{}={url}", podium_init::maintenance::CONFIG_URL));
        }
        let line = parameters.join(" ");
        ensure!(
            line.len() <= COMMAND_LINE_BYTES_MAX,
            "the kernel command line has {} bytes, and at most {COMMAND_LINE_BYTES_MAX} fit: shorten --kernel-parameter or --config-url",
            line.len()
        );
        Ok(line)
    }

    /// Returns the kernel parameters that the user has chosen. The serial port follows the screen, and so becomes
    /// `/dev/console`.
    pub(crate) fn list_added_parameters(&self) -> anyhow::Result<Vec<String>> {
        let mut parameters = Vec::new();
        if let Some(console) = &self.serial_console {
            parameters.push(SCREEN_CONSOLE.to_owned());
            parameters.extend(kernel_parameters::select_console(console)?);
        }
        for parameter in &self.kernel_parameters {
            kernel_parameters::check(parameter)?;
            parameters.push(parameter.clone());
        }
        Ok(parameters)
    }

    /// Returns true if a file of the kernel package is a device tree for the image's EFI system partition.
    pub(crate) fn has_device_tree(&self, path: &str) -> bool {
        let Some(name) = device_tree_name(path) else { return false };
        self.hardware == Hardware::Metal && DEVICE_TREES.iter().any(|glob| matches(glob, name))
    }
}

/// Returns `VENDOR/BOARD.dtb` if this path of a kernel package is a device tree. Its directory differs between kernel
/// series.
pub(crate) fn device_tree_name(path: &str) -> Option<&str> {
    let (vendor_offset, _) = path.strip_suffix(".dtb")?.rmatch_indices('/').nth(1)?;
    path.get(vendor_offset + 1..)
}

/// Returns the kernel command line for every boot of the image.
///
/// - `console=`: a screen, and a serial port for servers and VMs. The last entry becomes `/dev/console`. The serial
///   port of an arm64 VM is `ttyAMA0` or `ttyS0`, depending on the cloud. Without the parameter, the kernel uses the
///   one that the firmware names.
/// - `quiet`: PID 1 prints its own progress; kernel warnings still appear.
/// - `cryptomgr.notests=1`: skips self-tests that take half a second under emulation, for algorithms that Debian has
///   tested.
/// - `no_timer_check`: the kernel's check for miswired timers (hardware from before 2005) fails under emulation on a
///   busy host, which aborts the boot.
/// - `pti=on`, `slab_nomerge`: make kernel exploits harder, as the Kernel Self Protection Project recommends.
/// - `printk.devkmsg=on`: Podium's processes write to the kernel log, and must not be rate-limited.
/// - `panic=10`: reboots after a kernel panic, leaving time to read the message.
fn command_line(architecture: Architecture, hardware: Hardware) -> String {
    let (consoles, x86_only) = match (architecture, hardware) {
        (Architecture::Amd64, _) => {
            ("console=tty0 console=ttyS0,115200 ", "no_timer_check pti=on ")
        }
        (Architecture::Arm64, Hardware::Cloud) => ("", ""),
        (Architecture::Arm64, Hardware::Metal) => {
            ("console=tty0 console=ttyS0,115200 console=ttyAMA0,115200 ", "")
        }
    };
    format!(
        "{consoles}quiet cryptomgr.notests=1 {x86_only}slab_nomerge printk.devkmsg=on panic=10 rdinit=/init"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forced_pti_can_be_turned_off_alone() {
        let line = |no_forced_pti| {
            let architecture = Architecture::Amd64;
            Variant { architecture, no_forced_pti, ..Variant::default() }
                .command_line(false)
                .unwrap()
        };
        let (forced, automatic) = (line(false), line(true));
        let dropped: Vec<_> = forced.split(' ').filter(|word| !automatic.contains(word)).collect();
        assert_eq!(dropped, ["pti=on"]);
    }

    #[test]
    fn chosen_console_replaces_the_default_and_parameters_come_last() {
        let line = |console: &str, parameter: &str| {
            let variant = Variant {
                architecture: Architecture::Amd64,
                serial_console: Some(console.to_owned()),
                kernel_parameters: vec![parameter.to_owned()],
                ..Variant::default()
            };
            variant.command_line(false)
        };
        let chosen = line("ttyS1", "panic=0").unwrap();
        assert!(chosen.ends_with(" console=tty0 console=ttyS1,115200 panic=0"), "{chosen}");
        assert_eq!(chosen.matches("console=").count(), 2, "{chosen}");
        assert!(!line("none", "a").unwrap().contains("ttyS"));
        let too_long = line("ttyS1", &"a".repeat(1900)).unwrap_err().to_string();
        assert!(too_long.contains("at most 1900 fit"), "{too_long}");
    }

    #[test]
    fn device_trees_are_found_in_both_package_layouts() {
        for directory in ["usr/lib/linux-image-6.12-arm64", "usr/lib/modules/7.3-arm64/dtb"] {
            assert_eq!(device_tree_name(&format!("{directory}/apm/a.dtb")), Some("apm/a.dtb"));
            assert_eq!(device_tree_name(&format!("{directory}/apm/a.ko.xz")), None);
        }
    }
}

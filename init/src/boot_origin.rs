//! Boot origin: where the firmware loaded the running image from, and what the machine therefore does with its disks.
//!
//! An image on an installation medium only installs. If a disk has Podium, that disk's own image must run: the
//! medium's may be older, and it is in no boot slot.

use podium_init::config::Machine;

use crate::console::warn;
use crate::devices::firmware::{self, BootVariables};
use crate::disk::selection::{
    Disk, StateLocation, find_disk_with_state, find_installation, has_several_states, has_state,
};
use crate::modules::ModuleLoader;

/// GRUB passes the name of the kernel, and Podium's script calls its device `image`.
const GRUB_KERNEL_NAME: &str = "BOOT_IMAGE=(image)";

/// The place from which the running image was loaded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Source {
    /// A boot slot.
    Disk,
    /// An installation medium.
    Medium,
    /// PXE or HTTP boot.
    Network,
    /// The hypervisor has loaded the kernel, or the firmware's variables cannot be read.
    #[default]
    Unknown,
}

/// Whether this boot can be handed over to an installed disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum HandOver {
    Possible,
    /// A user has asked to stay in the installer.
    Declined,
    /// The firmware did not start the disk when asked. With a BIOS, GRUB has tried before this image started.
    #[default]
    Failed,
}

/// What the firmware reports about this boot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BootOrigin {
    pub(crate) source: Source,
    pub(crate) hand_over: HandOver,
    /// True also if UEFI's variables cannot be read.
    pub(crate) has_secure_boot: bool,
}

/// What a boot does with the machine's disks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Task {
    /// Use or create STATE, and run the node.
    #[default]
    Run,
    /// Install Podium, once there is a config.
    Install,
    /// Reboot into this installation.
    HandOver(StateLocation),
    /// Leave this installation alone, and wait in maintenance mode.
    Wait(StateLocation),
}

impl BootOrigin {
    pub(crate) fn detect(modules: &mut ModuleLoader) -> Self {
        if !firmware::is_uefi() {
            let command_line = std::fs::read_to_string("/proc/cmdline").unwrap_or_default();
            return Self::from_bios(firmware::is_grub(), &command_line);
        }
        match firmware::read_boot_variables(modules) {
            Ok(variables) => Self::from_uefi(&variables),
            Err(error) => {
                warn(&format!("cannot read the UEFI variables: {error}"));
                Self { has_secure_boot: true, ..Self::default() }
            }
        }
    }

    fn from_bios(is_from_slot: bool, command_line: &str) -> Self {
        let is_from_grub =
            command_line.split_whitespace().any(|word| word.starts_with(GRUB_KERNEL_NAME));
        let source = match (is_from_slot, is_from_grub) {
            (true, _) => Source::Disk,
            (false, true) => Source::Medium,
            (false, false) => Source::Unknown,
        };
        Self { source, ..Self::default() }
    }

    fn from_uefi(variables: &BootVariables) -> Self {
        let path = variables.image_path.to_ascii_lowercase().replace('/', "\\");
        let source = if variables.has_boot_manager || path.contains(r"\efi\linux\") {
            Source::Disk
        } else if !variables.has_stub {
            Source::Unknown
        } else if path.contains(r"\efi\boot\") && !path.contains(r":\\") {
            Source::Medium
        } else {
            Source::Network
        };
        let hand_over =
            if variables.was_hand_over_ignored { HandOver::Failed } else { HandOver::Possible };
        Self { source, hand_over, has_secure_boot: variables.has_secure_boot }
    }

    /// Decides what to do with these disks. `machine` is from the config, if there is one.
    pub(crate) fn choose_task(self, disks: &[Disk], machine: Option<&Machine>) -> Task {
        let is_external = matches!(self.source, Source::Medium | Source::Network);
        if is_external && let Some(installation) = disks.iter().find_map(find_installation) {
            // The firmware's boot order decides between several installations.
            let hand_over =
                if has_several_states(disks) { HandOver::Failed } else { self.hand_over };
            return match (hand_over, self.source) {
                (HandOver::Possible, _) => Task::HandOver(installation),
                // A boot server offers the cluster's image, and nothing can be unplugged to get past it.
                (HandOver::Failed, Source::Network) => Task::Run,
                (HandOver::Failed | HandOver::Declined, _) => Task::Wait(installation),
            };
        }
        // Up to 0.4.0, a medium could create STATE without installing. Such a machine needs a medium for every boot.
        if has_state(disks) {
            return Task::Run;
        }
        let has_target = machine.is_some_and(|machine| machine.install.is_some());
        if has_target || self.source == Source::Medium { Task::Install } else { Task::Run }
    }
}

/// If several disks have STATE, returns the one from which the machine was started.
pub(crate) fn find_boot_disk<'a>(
    disks: &'a [Disk],
    modules: &mut ModuleLoader,
) -> Option<&'a Disk> {
    if !has_several_states(disks) {
        return None;
    }
    find_disk_with_state(disks, &firmware::loader_partition(modules)?)
}

impl Source {
    pub(crate) fn describe(self) -> &'static str {
        match self {
            Self::Disk => "started from a disk",
            Self::Medium => "started from an installer",
            Self::Network => "started from the network",
            Self::Unknown => "started without a boot loader",
        }
    }
}

#[cfg(test)]
mod tests {
    use podium_init::config::Install;

    use super::*;
    use crate::disk::gpt::{ESP_TYPE, STATE_TYPE, STORAGE_TYPE};
    use crate::disk::selection::fixtures::{blank, with_partitions};

    fn origin(source: Source, hand_over: HandOver) -> BootOrigin {
        BootOrigin { source, hand_over, has_secure_boot: false }
    }

    #[test]
    fn uefi_source_follows_the_boot_manager_and_the_image_path() {
        for (has_boot_manager, has_stub, path, source) in [
            (true, true, r"\EFI\BOOT\BOOTX64.EFI", Source::Disk),
            (false, true, r"\EFI\Linux\podium-0.5.0.efi", Source::Disk),
            (false, true, r"\EFI\BOOT\BOOTX64.EFI", Source::Medium),
            (false, true, "/efi/boot/bootaa64.efi", Source::Medium),
            (false, true, "Uri(http://10.0.0.1/EFI/BOOT/BOOTX64.EFI)", Source::Network),
            (false, true, "", Source::Network),
            (false, false, "", Source::Unknown),
        ] {
            let image_path = path.to_owned();
            let variables = BootVariables {
                has_boot_manager,
                has_stub,
                image_path,
                ..BootVariables::default()
            };
            assert_eq!(BootOrigin::from_uefi(&variables).source, source, "{path}");
        }
    }

    #[test]
    fn bios_source_is_the_medium_if_grub_names_no_slot() {
        let from_grub = "BOOT_IMAGE=(image)400+27000 quiet";
        assert_eq!(BootOrigin::from_bios(true, from_grub).source, Source::Disk);
        assert_eq!(BootOrigin::from_bios(false, from_grub).source, Source::Medium);
        assert_eq!(BootOrigin::from_bios(false, "quiet").source, Source::Unknown);
    }

    #[test]
    fn medium_never_runs_on_an_installed_disk() {
        let disks = [blank("/dev/sda"), with_partitions("/dev/sdb", &[ESP_TYPE, STATE_TYPE])];
        let installed = StateLocation { disk: "/dev/sdb".into(), partition: "/dev/sdb2".into() };
        let task = |source, hand_over| origin(source, hand_over).choose_task(&disks, None);
        assert_eq!(task(Source::Medium, HandOver::Possible), Task::HandOver(installed.clone()));
        assert_eq!(task(Source::Medium, HandOver::Failed), Task::Wait(installed.clone()));
        assert_eq!(task(Source::Medium, HandOver::Declined), Task::Wait(installed.clone()));
        assert_eq!(task(Source::Network, HandOver::Possible), Task::HandOver(installed));
        assert_eq!(task(Source::Network, HandOver::Failed), Task::Run);
        assert_eq!(task(Source::Disk, HandOver::Possible), Task::Run);
        assert_eq!(task(Source::Unknown, HandOver::Failed), Task::Run);
    }

    #[test]
    fn medium_does_not_choose_between_two_installations() {
        let disks =
            ["/dev/sda", "/dev/sdb"].map(|path| with_partitions(path, &[ESP_TYPE, STATE_TYPE]));
        let task = origin(Source::Medium, HandOver::Possible).choose_task(&disks, None);
        assert!(matches!(task, Task::Wait(_)), "{task:?}");
    }

    #[test]
    fn medium_installs_even_without_a_target_in_the_config() {
        let disks = [blank("/dev/sda"), with_partitions("/dev/sdb", &[STORAGE_TYPE])];
        let with_target = Machine { install: Some(Install::default()), ..Machine::default() };
        for (source, machine, task) in [
            (Source::Medium, None, Task::Install),
            (Source::Medium, Some(&Machine::default()), Task::Install),
            (Source::Network, Some(&with_target), Task::Install),
            (Source::Network, Some(&Machine::default()), Task::Run),
            (Source::Unknown, Some(&Machine::default()), Task::Run),
        ] {
            assert_eq!(origin(source, HandOver::Possible).choose_task(&disks, machine), task);
        }
    }

    #[test]
    fn machine_with_state_but_no_installation_keeps_running_from_its_medium() {
        let disks = [with_partitions("/dev/sda", &[STATE_TYPE])];
        let task = origin(Source::Medium, HandOver::Possible).choose_task(&disks, None);
        assert_eq!(task, Task::Run);
    }
}

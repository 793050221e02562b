//! Runtime configuration requests: applying an initial config, trying a new config, and unlocking STATE. This module checks a config
//! against the machine and applies it; [`crate::active_config`] tracks which config is active.

use std::time::Duration;

use podium_init::config::{ConfigError, Machine, MachineConfig, devices, diff};
use podium_init::hardware;
use podium_init::protocol::{ConfigPlan, ConfigSource, Event, ShutdownKind, StateStatus};

use crate::active_config::ParsedConfig;
use crate::boot::{Boot, INSTALLED_PHASES, LATE_PHASES};
use crate::console::{info, uptime, warn};
use crate::devices::firmware;
use crate::disk::scan;
use crate::disk::selection::{Contents, Decision, DiskPreference, decide, has_state};
use crate::init::Init;
use crate::node_supervisor::Role;
use crate::settings::sysctl;
use crate::{hardware_wait, install, network};

/// Bounds of the try mode timeout: long enough to verify a config, and short enough that it is not forgotten.
const TRY_TIMEOUT_RANGE: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(3600)];

/// See [`podium_init::protocol::Request::Configure`].
pub(crate) fn apply(
    init: &mut Init,
    text: String,
    limit: Duration,
    dry_run: bool,
) -> Result<ConfigPlan, String> {
    let new = ParsedConfig::read(text).map_err(|error| error.to_string())?;
    if init.shutdown.is_some() {
        return Err("the machine is shutting down".to_owned());
    }
    if let Some(lack) = unmet_requirement(init, &new.config.machine) {
        return Err(lack);
    }
    let digest = new.digest();
    let changes = match init.config.get() {
        None => vec![first(init, &new.config.machine)?],
        Some(old) => changes(init, old, &new.config, limit)?,
    };
    if !dry_run && changes.is_empty() {
        // Reapplying the active config acknowledges any earlier rollback.
        init.config.clear_rollback();
        init.broadcast(&Event::Config(init.config.status().clone()));
    }
    if dry_run || changes.is_empty() {
        return Ok(ConfigPlan { digest, changes });
    }
    if init.config.get().is_some() {
        info(&format!(
            "config {digest} is tried for {} s: {}",
            limit.as_secs(),
            changes.join(", ")
        ));
        init.config.schedule_try(uptime(), new, limit);
    } else {
        init.config.take(new, ConfigSource::Maintenance);
        Boot::new(LATE_PHASES).advance(init);
    }
    Ok(ConfigPlan { digest, changes })
}

/// Returns an error message if the config needs a module, sysctl or NIC that this machine or its image lacks, or if it would offer a disk
/// to pods.
fn unmet_requirement(init: &Init, machine: &Machine) -> Option<String> {
    let modules = &init.modules.loader;
    if let Some(name) = machine.modules.iter().find(|name| !modules.has(name)) {
        return Some(format!(
            "machine.modules: the image has no {name}; `podium image build --module` adds one"
        ));
    }
    if let Some(name) = network::modules_for(&machine.network).find(|name| !modules.has(name)) {
        return Some(format!(
            "machine.network.links: the image has no {name} module; use the bare-metal image"
        ));
    }
    // A configured module may add the sysctl.
    let unknown =
        machine.sysctls.keys().find(|it| machine.modules.is_empty() && !sysctl::exists(it));
    if let Some(name) = unknown {
        return Some(format!(
            "machine.sysctls.{}: the kernel has no such parameter",
            name.replace('/', ".")
        ));
    }
    if !machine.devices.is_empty() {
        let _wait = hardware_wait::begin(hardware_wait::DEVICE_TIMEOUT);
        if let Err(error) = devices::check(&machine.devices, &hardware::devices::list()) {
            return Some(error.to_string());
        }
    }
    network::find_unmatched_link(&machine.network)
}

/// Describes what an unconfigured machine would do with this config.
fn first(init: &mut Init, machine: &Machine) -> Result<String, String> {
    if !init.config.is_missing() || matches!(init.state.status(), StateStatus::Locked { .. }) {
        return Err(
            "this machine belongs to a cluster and does not accept an initial config".to_owned()
        );
    }
    // The boot disk may hold a STATE, to which an unauthenticated client must not gain root access.
    install::check_boot_drive(&mut init.modules.loader)?;
    let disks = scan::disks();
    if machine.install.is_some() && !has_state(&disks) {
        let (drive, _) = install::plan(machine, &mut init.modules.loader)?;
        return Ok(format!("installs itself to {drive}, and reboots"));
    }
    match decide(&disks, DiskPreference { named: machine.state_disk.as_deref(), late: false }) {
        Decision::Refuse { reason } => {
            Err(format!("{reason}; set machine.install to select the installation disk"))
        }
        Decision::Use { disk, .. } | Decision::Make { disk } => {
            Ok(format!("starts, with STATE on {disk}"))
        }
    }
}

/// Checks that a cluster member can try the new config, and returns the changed fields.
fn changes(
    init: &Init,
    old: &MachineConfig,
    new: &MachineConfig,
    limit: Duration,
) -> Result<Vec<String>, String> {
    let [least, most] = TRY_TIMEOUT_RANGE;
    if limit < least || limit > most {
        return Err(format!(
            "the timeout for trying a config must be from {} to {} s",
            least.as_secs(),
            most.as_secs()
        ));
    }
    if !init.state.is_mounted() {
        return Err("this machine has a config already, and cannot store a new one because STATE is not mounted".to_owned());
    }
    if init.config.status().on_trial {
        return Err("another config is being tried".to_owned());
    }
    let name = init.node.name().unwrap_or(&init.settings.hostname);
    let fields = diff::between(old, new, name).map_err(|problems| ConfigError { problems });
    Ok(fields.map_err(|error| error.to_string())?.into_iter().map(str::to_owned).collect())
}

/// Confirms the config in try mode.
pub(crate) fn confirm(init: &mut Init, digest: &str) -> Result<(), String> {
    init.config.keep(digest)?;
    init.pin_nics();
    info(&format!("config {digest} stays"));
    init.broadcast(&Event::Config(init.config.status().clone()));
    Ok(())
}

/// Unlocks STATE and resumes the boot.
pub(crate) fn unlock(init: &mut Init, secret: [u8; 32], dry_run: bool) -> Result<(), String> {
    init.state.unlock(secret)?;
    if !dry_run {
        Boot::new(LATE_PHASES).advance(init);
    }
    Ok(())
}

/// Runs due actions: activates or rolls back a config, or starts an installation.
pub(crate) fn tick(init: &mut Init) {
    let now = uptime();
    if init.installer.next_wake().is_some_and(|at| now >= at) {
        match init.config.get().filter(|_| init.state.awaits_install() && init.shutdown.is_none()) {
            Some(config) => init.installer.begin(&config.machine, &mut init.modules.loader),
            None => init.installer = install::Installer::Idle,
        }
    }
    if !init.config.tick(now) || init.shutdown.is_some() {
        return;
    }
    let failed = init.tune();
    if !failed.is_empty() && init.config.roll_back(&failed.join("; ")) {
        // The network and the node never saw the failed config, so only tuning needs reverting.
        init.tune();
        init.broadcast(&Event::Config(init.config.status().clone()));
        return;
    }
    init.network.apply_config(init.config.get(), &mut init.modules.loader);
    init.node.replace(Role::Node(init.config.get().and_then(|it| it.machine.proxy.clone())));
}

/// Handles the installer's exit. On success, creates STATE on the new disk, stores the config there and reboots from it.
pub(crate) fn installed(init: &mut Init, succeeded: bool) {
    let Some(path) = init.installer.exited(succeeded) else { return };
    Boot::new(INSTALLED_PHASES).advance(init);
    if !init.state.is_mounted() {
        return;
    }
    let disk = scan::disks().into_iter().find(|disk| disk.path == path);
    if firmware::is_uefi()
        && let Some(Contents::Partitioned(table, _)) = disk.map(|disk| disk.contents)
        && let Some(esp) = table.partitions.first()
        && let Err(error) = firmware::boot_first(&mut init.modules.loader, esp)
    {
        warn(&format!(
            "cannot set the UEFI boot order; select {path} in the firmware setup: {error}"
        ));
    }
    init.shut_down(ShutdownKind::Reboot, &format!("installed to {path}"), Duration::from_secs(1));
}

//! Runtime configuration requests: applying an initial config, trying a new config, and unlocking STATE. This module
//! checks a config against the machine and applies it; [`crate::active_config`] tracks which config is active.

use std::time::Duration;

use podium_init::config::devices::{self, ReservedDeviceError};
use podium_init::config::{ConfigError, Machine, MachineConfig, diff};
use podium_init::hardware;
use podium_init::protocol::{ConfigPlan, ConfigSource, Event, ShutdownKind, StateStatus};

use crate::active_config::{ConfirmError, ParsedConfig};
use crate::boot::{Boot, INSTALLED_PHASES, LATE_PHASES};
use crate::console::{info, uptime, warn};
use crate::devices::firmware;
use crate::disk::scan;
use crate::disk::selection::{Contents, Decision, DiskPreference, decide, has_state};
use crate::disk::state::UnlockError;
use crate::init::Init;
use crate::install::InstallError;
use crate::node_supervisor::Role;
use crate::settings::sysctl;
use crate::{hardware_wait, install, network};

/// Bounds of the try mode timeout: long enough to verify a config, and short enough that it is not forgotten.
const TRY_TIMEOUT_RANGE: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(3600)];

/// The reason why a machine rejects a config.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigureError {
    #[error(transparent)]
    Invalid(#[from] ConfigError),
    #[error("the machine is shutting down")]
    ShuttingDown,
    #[error("machine.modules: the image has no {0}; `podium image build --module` adds one")]
    NoModule(String),
    #[error("machine.network.links: the image has no {0} module; use the bare-metal image")]
    NoLinkModule(&'static str),
    #[error("machine.sysctls.{0}: the kernel has no such parameter")]
    NoSysctl(String),
    #[error(transparent)]
    ReservedDevice(#[from] ReservedDeviceError),
    /// Holds the description of the link and of the available NICs.
    #[error("{0}")]
    UnmatchedLink(String),
    #[error("this machine belongs to a cluster and does not accept an initial config")]
    AlreadyMember,
    #[error(transparent)]
    Install(#[from] InstallError),
    #[error("{reason}; set machine.install to select the installation disk")]
    NoStateDisk { reason: String },
    #[error("the timeout for trying a config must be from {} to {} s", .min.as_secs(), .max.as_secs())]
    Timeout { min: Duration, max: Duration },
    #[error(
        "this machine has a config already, and cannot store a new one because STATE is not mounted"
    )]
    StateNotMounted,
    #[error("another config is being tried")]
    AlreadyTrying,
}

/// Validates a new config and returns the changes that it causes. Unless `dry_run` is set, an unconfigured machine
/// adopts it, and a configured one tries it and rolls back if it is not confirmed within `try_timeout`. Implements
/// [`podium_init::protocol::Request::Configure`].
pub(crate) fn apply(
    init: &mut Init,
    text: String,
    try_timeout: Duration,
    dry_run: bool,
) -> Result<ConfigPlan, ConfigureError> {
    let new = ParsedConfig::read(text)?;
    if init.shutdown.is_some() {
        return Err(ConfigureError::ShuttingDown);
    }
    check_requirements(init, &new.config.machine)?;
    let digest = new.digest();
    let changes = match init.config.get() {
        None => vec![plan_initial_config(init, &new.config.machine)?],
        Some(old) => plan_change(init, old, &new.config, try_timeout)?,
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
            try_timeout.as_secs(),
            changes.join(", ")
        ));
        init.config.schedule_try(uptime(), new, try_timeout);
    } else {
        init.config.take(new, ConfigSource::Maintenance);
        Boot::new(LATE_PHASES).advance(init);
    }
    Ok(ConfigPlan { digest, changes })
}

/// Fails if the config needs a module, sysctl or NIC that this machine or its image lacks, or if it would offer a disk
/// to pods.
fn check_requirements(init: &Init, machine: &Machine) -> Result<(), ConfigureError> {
    let modules = &init.modules.loader;
    if let Some(name) = machine.modules.iter().find(|name| !modules.has(name)) {
        return Err(ConfigureError::NoModule(name.clone()));
    }
    if let Some(name) = network::modules_for(&machine.network).find(|name| !modules.has(name)) {
        return Err(ConfigureError::NoLinkModule(name));
    }
    // A configured module may add the sysctl.
    if machine.modules.is_empty()
        && let Some(path) = machine.sysctls.keys().find(|path| !sysctl::exists(path))
    {
        return Err(ConfigureError::NoSysctl(path.replace('/', ".")));
    }
    if !machine.devices.is_empty() {
        let _wait = hardware_wait::begin(hardware_wait::DEVICE_TIMEOUT);
        devices::check(&machine.devices, &hardware::devices::list())?;
    }
    match network::find_unmatched_link(&machine.network) {
        Some(description) => Err(ConfigureError::UnmatchedLink(description)),
        None => Ok(()),
    }
}

/// Describes what an unconfigured machine would do with this config.
fn plan_initial_config(init: &mut Init, machine: &Machine) -> Result<String, ConfigureError> {
    if !init.config.is_missing() || matches!(init.state.status(), StateStatus::Locked { .. }) {
        return Err(ConfigureError::AlreadyMember);
    }
    // The boot disk may hold a STATE, to which an unauthenticated client must not gain root access.
    install::check_boot_drive(&mut init.modules.loader)?;
    let disks = scan::disks();
    if machine.install.is_some() && !has_state(&disks) {
        let drive = install::plan(machine, &mut init.modules.loader)?.drive;
        return Ok(format!("installs itself to {drive}, and reboots"));
    }
    match decide(
        &disks,
        DiskPreference { named: machine.state_disk.as_deref(), has_late_disk: false },
    ) {
        Decision::Refuse { reason } => Err(ConfigureError::NoStateDisk { reason }),
        Decision::Use { disk, .. } | Decision::Make { disk } => {
            Ok(format!("starts, with STATE on {disk}"))
        }
    }
}

/// Checks that a cluster member can try the new config, and returns the changed fields.
fn plan_change(
    init: &Init,
    old: &MachineConfig,
    new: &MachineConfig,
    try_timeout: Duration,
) -> Result<Vec<String>, ConfigureError> {
    let [min, max] = TRY_TIMEOUT_RANGE;
    if try_timeout < min || try_timeout > max {
        return Err(ConfigureError::Timeout { min, max });
    }
    if !init.state.is_mounted() {
        return Err(ConfigureError::StateNotMounted);
    }
    if init.config.status().on_trial {
        return Err(ConfigureError::AlreadyTrying);
    }
    let name = init.node.name().unwrap_or(&init.settings.hostname);
    let fields = diff::between(old, new, name).map_err(|problems| ConfigError { problems })?;
    Ok(fields.into_iter().map(str::to_owned).collect())
}

/// Confirms the config in try mode.
pub(crate) fn confirm(init: &mut Init, digest: &str) -> Result<(), ConfirmError> {
    init.config.keep(digest)?;
    init.pin_nics();
    info(&format!("config {digest} stays"));
    init.broadcast(&Event::Config(init.config.status().clone()));
    Ok(())
}

/// Unlocks STATE and resumes the boot.
pub(crate) fn unlock(init: &mut Init, secret: [u8; 32], dry_run: bool) -> Result<(), UnlockError> {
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
        let should_install = init.state.awaits_install() && init.shutdown.is_none();
        if should_install && let Some(config) = init.config.get() {
            init.installer.begin(&config.machine, &mut init.modules.loader);
        } else {
            init.installer = install::Installer::Idle;
        }
    }
    let has_config_changed = init.config.tick(now);
    if !has_config_changed || init.shutdown.is_some() {
        return;
    }
    let errors = init.apply_host_settings();
    if !errors.is_empty() && init.config.roll_back(&errors.join("; ")) {
        // The network and the node never saw the failed config, so only the host settings need reverting.
        init.apply_host_settings();
        init.broadcast(&Event::Config(init.config.status().clone()));
        return;
    }
    init.network.apply_config(init.config.get(), &mut init.modules.loader);
    init.node
        .replace(Role::Node(init.config.get().and_then(|config| config.machine.proxy.clone())));
}

/// Handles the installer's exit. On success, creates STATE on the new disk, stores the config there and reboots from
/// it.
pub(crate) fn handle_installer_exit(init: &mut Init, succeeded: bool) {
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

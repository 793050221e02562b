//! Setup of a machine that is not a node yet: takes its first config, and carries out the [installer's](crate::install)
//! task.

use std::time::Duration;

use podium_init::config::Machine;
use podium_init::hardware::Drive;
use podium_init::protocol::{ConfigPlan, ConfigSource, ShutdownKind, StateStatus};
use podium_std_ext::format_chain;

use super::{ConfigureError, check_requirements};
use crate::active_config::ParsedConfig;
use crate::boot::{Boot, INSTALLED_PHASES, LATE_PHASES};
use crate::boot_origin::{HandOver, Source, Task, find_boot_disk};
use crate::console::{uptime, warn};
use crate::devices::firmware;
use crate::disk::scan;
use crate::disk::selection::{Decision, DiskPreference, decide};
use crate::init::Init;
use crate::install::{self, Stage, plan};
use crate::node_supervisor::Role;

/// No pod runs before the reboot into an installed disk.
const REBOOT_GRACE: Duration = Duration::from_secs(1);

/// What a machine does with its first config.
struct SetupPlan {
    summary: String,
    /// The disk that the user has allowed to erase.
    confirmed: Option<Drive>,
}

/// Gives a machine its first config, or replaces one with which it has not installed itself. `node maintenance` has
/// authenticated the client in that case. Implements [`podium_init::protocol::Request::Setup`].
pub(crate) fn set_up(
    init: &mut Init,
    text: String,
    overwrite_disk: Option<&str>,
    dry_run: bool,
) -> Result<ConfigPlan, ConfigureError> {
    let offered = ParsedConfig::read(text)?;
    check_awaits_setup(init)?;
    let with_address = init.network.add_typed_address(&offered)?;
    let address_note = if with_address.is_some() {
        "; it keeps the address that was set on its console"
    } else {
        ""
    };
    let new = with_address.unwrap_or(offered);
    check_requirements(init, &new.config.machine)?;
    let SetupPlan { summary, confirmed } = plan_setup(init, &new.config.machine, overwrite_disk)?;
    let digest = new.digest();
    if !dry_run {
        init.installer.confirm(confirmed);
        init.network.typed_address = None;
        init.config.take(new, ConfigSource::Maintenance);
        Boot::new(LATE_PHASES).advance(init);
    }
    Ok(ConfigPlan { digest, changes: vec![format!("{summary}{address_note}")] })
}

fn check_awaits_setup(init: &Init) -> Result<(), ConfigureError> {
    if init.shutdown.is_some() {
        return Err(ConfigureError::ShuttingDown);
    }
    if matches!(init.state.status(), StateStatus::Locked { .. }) {
        return Err(ConfigureError::AlreadyMember);
    }
    match (&init.installer.task, &init.installer.stage) {
        (Task::HandOver(installation), _) => {
            Err(ConfigureError::HandingOver(installation.disk.clone()))
        }
        (_, Stage::Due(_) | Stage::Writing { .. }) => Err(ConfigureError::Installing),
        _ if init.config.is_missing() => Ok(()),
        (Task::Install | Task::Wait(_), _) if init.config.get().is_some() => Ok(()),
        (Task::Install | Task::Wait(_) | Task::Run, _) => Err(ConfigureError::AlreadyMember),
    }
}

fn plan_setup(
    init: &mut Init,
    machine: &Machine,
    overwrite_disk: Option<&str>,
) -> Result<SetupPlan, ConfigureError> {
    // The boot disk may hold a STATE, to which an unauthenticated client must not gain root access.
    plan::check_boot_drive(&mut init.modules.loader)?;
    let disks = scan::disks();
    if install::choose_task(init.origin, &disks, Some(machine), None) == Task::Run {
        if overwrite_disk.is_some() {
            return Err(ConfigureError::NothingToOverwrite);
        }
        let booted =
            find_boot_disk(&disks, &mut init.modules.loader).map(|disk| disk.path.as_str());
        let preference =
            DiskPreference { named: machine.state_disk.as_deref(), booted, has_late_disk: false };
        return match decide(&disks, preference) {
            Decision::Refuse { reason } => Err(ConfigureError::NoStateDisk { reason }),
            Decision::Use { disk, .. } | Decision::Make { disk } => {
                Ok(SetupPlan { summary: format!("starts, with STATE on {disk}"), confirmed: None })
            }
        };
    }
    if init.origin.source != Source::Medium && machine.install.is_none() {
        let reason = "the machine was not started from its disk".to_owned();
        return Err(ConfigureError::NoStateDisk { reason });
    }
    let plan = plan::make(machine, overwrite_disk, &mut init.modules.loader)?;
    let confirmed = overwrite_disk.map(|_| plan.drive.clone());
    // An installation on a removable disk is no target, but is in the way too.
    if install::choose_task(init.origin, &disks, Some(machine), confirmed.as_ref()) != Task::Install
    {
        return Err(ConfigureError::InstalledOnRemovableDisk);
    }
    let loss = if plan.destroys_data { ", which erases its data" } else { "" };
    let summary = format!("installs itself to {}{loss}, and reboots", plan.drive);
    Ok(SetupPlan { summary, confirmed })
}

/// Carries out the installer's task if it is due.
pub(super) fn tick(init: &mut Init) {
    if init.installer.next_wake().is_none_or(|at| uptime() < at) {
        return;
    }
    init.installer.stage = Stage::Idle;
    match init.installer.task.clone() {
        _ if init.shutdown.is_some() => {}
        Task::Install => begin_installation(init),
        Task::HandOver(installation) => hand_over(init, &installation.disk),
        Task::Run | Task::Wait(_) => {}
    }
}

fn begin_installation(init: &mut Init) {
    let Some(active) = init.config.parsed() else { return };
    let (machine, source) = (active.config.machine.clone(), init.config.status().source);
    match init.network.add_typed_address(active) {
        Ok(with_address) => {
            if let Some((config, source)) = with_address.zip(source) {
                init.config.take(config, source);
            }
            init.installer.begin(&machine, &mut init.modules.loader);
        }
        Err(error) => init.installer.refuse(format_chain(&error), None),
    }
    wait_if_refused(init);
}

/// Starts maintenance mode after a refusal, so that the config can be corrected over the network.
fn wait_if_refused(init: &mut Init) {
    let Stage::Refused { reason, .. } = &init.installer.stage else { return };
    init.state.decline(format!("not installed: {reason}"));
    init.node.start(Role::Maintenance);
}

/// Handles the installer's exit. On success, creates STATE on the new disk, stores the config there and reboots from
/// it.
pub(crate) fn handle_installer_exit(init: &mut Init, succeeded: bool) {
    let Some(disk) = init.installer.exited(succeeded) else { return wait_if_refused(init) };
    Boot::new(INSTALLED_PHASES).advance(init);
    if let StateStatus::Refused { reason } = init.state.status() {
        init.installer.refuse(reason.clone(), None);
        return wait_if_refused(init);
    }
    let install = init.config.get().and_then(|config| config.machine.install.as_ref());
    let is_permanent = install.is_none_or(|install| !install.keep_boot_order);
    if firmware::is_uefi()
        && let Err(error) = request_boot_from(init, &disk, is_permanent)
    {
        warn(&format!(
            "cannot set the UEFI boot order; select {disk} in the firmware setup: {error}"
        ));
    }
    init.shut_down(ShutdownKind::Reboot, &format!("installed to {disk}"), REBOOT_GRACE);
}

fn hand_over(init: &mut Init, disk: &str) {
    match request_boot_from(init, disk, false) {
        Ok(()) => {
            init.shut_down(
                ShutdownKind::Reboot,
                &format!("starting Podium on {disk}"),
                REBOOT_GRACE,
            );
        }
        Err(error) => {
            warn(&format!("cannot ask the firmware to start {disk}: {error}"));
            cancel_hand_over(init, HandOver::Failed);
        }
    }
}

/// Stays in the running image instead of starting the installed disk.
pub(crate) fn cancel_hand_over(init: &mut Init, reason: HandOver) {
    init.origin.hand_over = reason;
    Boot::new(LATE_PHASES).advance(init);
}

/// Asks UEFI to start this disk next, and with `is_permanent` also first on later boots.
fn request_boot_from(init: &mut Init, path: &str, is_permanent: bool) -> std::io::Result<()> {
    let disk = scan::disks().into_iter().find(|disk| disk.path == path);
    let esp = disk.as_ref().and_then(|disk| disk.find_esp()).ok_or(std::io::ErrorKind::NotFound)?;
    if is_permanent {
        firmware::boot_first(&mut init.modules.loader, esp)?;
    }
    firmware::boot_next(&mut init.modules.loader, esp)
}

//! Top-level state of PID 1, and the operations that span several of its components.

use std::time::Duration;

use nix::sys::signal::Signal;
use podium_init::os_image::{OsVersion, ToleratedFailures};
use podium_init::protocol::{
    Event, NodeReport, PhaseReport, ShutdownKind, StateStatus, Status, WipeScope,
};
use podium_std_ext::format_chain;

use crate::active_config::ActiveConfig;
use crate::attached_drives::AttachedDrives;
use crate::boot_assessment::{self, Verdict};
use crate::boot_origin::BootOrigin;
use crate::boot_slots::{BootSlots, BootSlotsError};
use crate::console::{info, uptime, warn};
use crate::console_screen::ConsoleScreen;
use crate::control_socket::ControlSocket;
use crate::devices::Devices;
use crate::disk::state::StatePartition;
use crate::disk::storage;
use crate::guest_agent::GuestAgent;
use crate::install::Installer;
use crate::modules::Modules;
use crate::network::NetworkSupervisor;
use crate::node_supervisor::NodeSupervisor;
use crate::release::Release;
use crate::role_supervisor::RoleSupervisor;
use crate::settings::Settings;
use crate::shutdown::{self, Shutdown};

/// Pod grace period after a failed boot assessment or for a reset. Shorter than usual, because the machine is not
/// serving.
pub(crate) const GIVE_UP_GRACE: Duration = Duration::from_secs(10);
/// Pod grace period for a shutdown triggered by the power button, the console, the guest agent or a signal. Allows for
/// the default 30 s termination grace period and a preceding preStop hook.
pub(crate) const GRACE: Duration = Duration::from_secs(90);

/// The reason why a reset or a reboot into another version does not start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RebootError {
    #[error("the machine is shutting down")]
    ShuttingDown,
    #[error("nothing was erased, because the config in the disk image cannot be deleted: {0}")]
    EmbeddedConfig(std::io::Error),
    #[error(transparent)]
    Slots(#[from] BootSlotsError),
}

/// State of PID 1, with one field per component.
#[derive(Debug)]
pub(crate) struct Init {
    pub(crate) release: Release,
    pub(crate) boot_trace: Vec<PhaseReport>,
    /// The boot phase that waits for a helper process, if any.
    pub(crate) waiting_phase: Option<&'static str>,
    pub(crate) modules: Modules,
    pub(crate) devices: Devices,
    pub(crate) attached: AttachedDrives,
    pub(crate) origin: BootOrigin,
    pub(crate) config: ActiveConfig,
    pub(crate) state: StatePartition,
    /// The names of the data disks that could not be mounted when the config was last applied.
    pub(crate) missing_disks: Vec<String>,
    pub(crate) installer: Installer,
    pub(crate) boot_slots: BootSlots,
    /// Description of how the previous boot ended.
    pub(crate) previous_boot_end: Option<String>,
    pub(crate) settings: Settings,
    pub(crate) network: NetworkSupervisor,
    pub(crate) node: NodeSupervisor,
    pub(crate) recorder: RoleSupervisor,
    pub(crate) block_device_manager: RoleSupervisor,
    pub(crate) guest_agent: GuestAgent,
    pub(crate) screen: ConsoleScreen,
    /// Set once the boot has opened the control socket.
    pub(crate) control: Option<ControlSocket>,
    /// Set once a shutdown has been requested.
    pub(crate) shutdown: Option<Shutdown>,
}

impl Init {
    /// Creates the state that precedes the first boot phase.
    pub(crate) fn new() -> Self {
        Self {
            release: Release::default(),
            boot_trace: Vec::new(),
            waiting_phase: None,
            modules: Modules::open("/lib/modules".as_ref()),
            devices: Devices::default(),
            attached: AttachedDrives::default(),
            origin: BootOrigin::default(),
            config: ActiveConfig::default(),
            state: StatePartition::default(),
            missing_disks: Vec::new(),
            installer: Installer::default(),
            boot_slots: BootSlots::default(),
            previous_boot_end: None,
            settings: Settings::new(),
            network: NetworkSupervisor::new(),
            node: NodeSupervisor::new(),
            recorder: RoleSupervisor::new(crate::recorder_supervisor::ROLE, "the recorder"),
            block_device_manager: RoleSupervisor::new(
                crate::devices::block::ROLE,
                "the block device manager",
            ),
            guest_agent: GuestAgent::new(),
            screen: ConsoleScreen::new(),
            control: None,
            shutdown: None,
        }
    }

    /// Returns the status reported over the control socket.
    pub(crate) fn status(&self) -> Status {
        Status {
            version: self.release.version.clone(),
            kernel: self.release.kernel.clone(),
            boot_id: self.release.boot_id.clone(),
            hostname: self.settings.hostname.clone(),
            uptime: uptime(),
            phases: self.boot_trace.clone(),
            config: self.config.status().clone(),
            state: if self.installer.is_busy() {
                StateStatus::Pending
            } else {
                self.state.status().clone()
            },
            network: self.network.status.clone(),
            clock: self.settings.clock.clone(),
            node: self.node.status(),
            shutdown: self.shutdown.as_ref().map(|shutdown| shutdown.kind),
            slots: self.boot_slots.status().clone(),
            ended: self.previous_boot_end.clone(),
        }
    }

    /// Timeout multiplier for slow machines.
    pub(crate) fn factor(&self) -> u32 {
        self.config.get().map_or(1, |config| config.timings.factor)
    }

    /// Applies the config's kernel modules, sysctls and data disks. Returns the errors, except those of the disks named in
    /// `known_missing`.
    pub(crate) fn apply_host_settings(&mut self, known_missing: &[String]) -> Vec<String> {
        let Some(machine) = self.config.get().map(|config| &config.machine) else {
            return Vec::new();
        };
        let modules =
            machine.modules.iter().filter_map(|name| self.modules.loader.load(name).err());
        let mut failed: Vec<String> = modules.map(|error| format_chain(&error)).collect();
        failed.extend(self.settings.tuning.set(&machine.sysctls));
        self.missing_disks.clear();
        for disk in &machine.disks {
            let Err(error) = storage::mount(disk) else { continue };
            self.missing_disks.push(disk.name.clone());
            if !known_missing.contains(&disk.name) {
                failed.push(format!("machine.disks: {}: {}", disk.name, format_chain(&error)));
            }
        }
        failed
    }

    /// Wipes the given scope and reboots.
    pub(crate) fn reset(&mut self, wipe: WipeScope) -> Result<(), RebootError> {
        if self.shutdown.is_some() {
            return Err(RebootError::ShuttingDown);
        }
        if wipe == WipeScope::State && self.could_found_cluster() {
            self.remove_embedded_config()?;
        }
        self.shut_down(ShutdownKind::Reboot, "reset", GIVE_UP_GRACE);
        let wipes = self.state.devices(wipe);
        if let Some(shutdown) = &mut self.shutdown {
            shutdown.wipes = wipes;
        }
        Ok(())
    }

    /// Whether the config in the disk image could found a new cluster after a reset, with keys that were revoked. A
    /// machine that can only join does not, and a worker of a working cluster returns to it.
    fn could_found_cluster(&self) -> bool {
        let only_joins = self.config.get().is_some_and(|config| config.cluster.expect == 0);
        let report = self.status().node.report;
        let has_cluster = report.is_some_and(|report| report.ready && report.role != "voter");
        !only_joins && !has_cluster
    }

    /// Deletes the config on the EFI system partition. STATE has its own copy, so a machine is unchanged until its wipe.
    pub(crate) fn remove_embedded_config(&self) -> Result<(), RebootError> {
        let Some(partition) = self.boot_slots.status().partition.clone() else { return Ok(()) };
        crate::esp::remove_config(&partition).map_err(RebootError::EmbeddedConfig)
    }

    /// Sends an event to all subscribers.
    pub(crate) fn broadcast(&mut self, event: &Event) {
        if let Some(control) = &mut self.control {
            control.broadcast(event);
        }
    }

    /// Starts shutting the machine down. A later call can only turn a reboot into a power-off.
    pub(crate) fn shut_down(&mut self, kind: ShutdownKind, reason: &str, grace: Duration) {
        if let Some(shutdown) = &mut self.shutdown {
            if kind == ShutdownKind::PowerOff {
                shutdown.kind = kind;
            }
            return;
        }
        let verb = match kind {
            ShutdownKind::Reboot => "rebooting",
            ShutdownKind::PowerOff => "powering off",
        };
        info(&format!("{verb}: {reason}; pods have {} s", grace.as_secs()));
        self.shutdown = Some(Shutdown::begin(uptime(), kind, reason, grace));
        self.node.stop();
        self.broadcast(&Event::ShuttingDown { kind, reason: reason.to_owned(), grace });
        let can_drain = self.node.pid().is_some()
            && self.control.as_ref().is_some_and(ControlSocket::has_subscribers);
        if !can_drain {
            self.step_shutdown(shutdown::Event::NodeGone);
        }
    }

    /// Passes an event to the shutdown in progress, if any, and performs the resulting action.
    pub(crate) fn step_shutdown(&mut self, event: shutdown::Event) {
        let Some(shutdown) = &mut self.shutdown else { return };
        match shutdown.step(uptime(), event) {
            Some(shutdown::Action::Terminate) => {
                info("ending all processes");
                self.network.stop();
                self.recorder.stop();
                self.guest_agent.stop();
                self.block_device_manager.stop();
                self.screen.stop();
                shutdown::signal_all(Signal::SIGTERM);
            }
            Some(shutdown::Action::Kill) => shutdown::signal_all(Signal::SIGKILL),
            Some(shutdown::Action::Finish) => shutdown::finish(shutdown),
            None => {}
        }
    }

    /// Returns the failed boot phase that keeps an image on trial from being blessed, if any.
    pub(crate) fn find_new_failure(&self) -> Option<&PhaseReport> {
        let build = self.release.build.filter(|_| self.boot_slots.is_assessing())?;
        let tolerated = ToleratedFailures::read(build)?;
        boot_assessment::find_new_failure(&self.boot_trace, &tolerated.phases)
    }

    /// Handles a status report from the node.
    pub(crate) fn handle_node_report(&mut self, report: NodeReport) {
        let failure = self.find_new_failure();
        let health =
            boot_assessment::include_boot(report.health.clone(), self.waiting_phase, failure);
        self.node.take_report(report);
        self.step_assessment(boot_assessment::Event::HealthReport(health));
    }

    /// Passes an event to the boot assessment and acts on its verdict.
    pub(crate) fn step_assessment(&mut self, event: boot_assessment::Event) {
        match self.boot_slots.step(uptime(), event) {
            Some(Verdict::Bless) => {
                match self.boot_slots.bless() {
                    Ok(()) => info(&format!("version {} is blessed", self.release.version)),
                    Err(error) => {
                        warn(&format!(
                            "cannot mark the running version as good: {}",
                            format_chain(&error)
                        ));
                    }
                }
                self.broadcast(&Event::Slots(self.boot_slots.status().clone()));
            }
            Some(Verdict::GiveUp { why }) => {
                let reason = format!("not blessed: {why}");
                self.shut_down(ShutdownKind::Reboot, &reason, GIVE_UP_GRACE);
            }
            None => {}
        }
    }

    /// Terminates the pods and reboots into another version.
    pub(crate) fn boot_slot(
        &mut self,
        version: OsVersion,
        grace: Duration,
    ) -> Result<(), RebootError> {
        if self.shutdown.is_some() {
            return Err(RebootError::ShuttingDown);
        }
        self.boot_slots.prefer(version, &mut self.modules.loader)?;
        self.shut_down(ShutdownKind::Reboot, &format!("upgrade to {version}"), grace);
        Ok(())
    }

    /// Stores which NIC each link uses. A config on trial must leave the record of the previous one intact.
    pub(crate) fn pin_nics(&mut self) {
        if self.state.is_mounted() && self.shutdown.is_none() && !self.config.status().on_trial {
            self.network.pin_nics();
        }
    }

    /// Feeds the watchdog, unless a reset is the only remaining recovery.
    pub(crate) fn feed_watchdog(&mut self) {
        let now = uptime();
        let has_ended =
            self.shutdown.as_ref().is_some_and(|shutdown| shutdown.next_wake().is_none());
        let may_go_on = !has_ended && self.boot_slots.may_go_on(now);
        if let Some(watchdog) = &mut self.devices.watchdog {
            watchdog.tick(now, may_go_on);
        }
    }

    /// Timeout for the node's health reports. `None` during boot assessment, which has its own, and during shutdown.
    pub(crate) fn node_report_timeout(&self) -> Option<Duration> {
        let may_be_killed = self.shutdown.is_none() && !self.boot_slots.is_assessing();
        may_be_killed.then(|| boot_assessment::REPORT_TIMEOUT.saturating_mul(self.factor()))
    }
}

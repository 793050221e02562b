//! Everything that PID 1 holds, and the little that concerns more than one part of it.

use std::time::Duration;

use nix::sys::signal::Signal;
use podium_init::os_image::OsVersion;
use podium_init::protocol::{Event, NodeReport, PhaseReport, ShutdownKind, Status, WipeScope};

use crate::active_config::ActiveConfig;
use crate::boot_assessment::{self, Verdict};
use crate::boot_slots::BootSlots;
use crate::console::{chain, say, uptime, warn};
use crate::console_screen::ConsoleScreen;
use crate::control_socket::ControlSocket;
use crate::devices::Devices;
use crate::disk::state::StatePartition;
use crate::disk::storage;
use crate::install::Installer;
use crate::modules::Modules;
use crate::network::NetworkSupervisor;
use crate::node_supervisor::NodeSupervisor;
use crate::recorder_supervisor::RecorderSupervisor;
use crate::release::Release;
use crate::settings::Settings;
use crate::shutdown::{self, Shutdown};

/// Pods of a version that is given up, or of a machine that is reset: their own grace would be longer, but the machine does not serve.
const GIVE_UP_GRACE: Duration = Duration::from_secs(10);

/// PID 1, part by part.
#[derive(Debug)]
pub(crate) struct Init {
    pub(crate) release: Release,
    pub(crate) boot_trace: Vec<PhaseReport>,
    pub(crate) modules: Modules,
    pub(crate) devices: Devices,
    pub(crate) config: ActiveConfig,
    pub(crate) state: StatePartition,
    pub(crate) installer: Installer,
    pub(crate) boots: BootSlots,
    /// How the boot before this one ended, in words.
    pub(crate) ended: Option<String>,
    pub(crate) settings: Settings,
    pub(crate) network: NetworkSupervisor,
    pub(crate) node: NodeSupervisor,
    pub(crate) recorder: RecorderSupervisor,
    pub(crate) page: ConsoleScreen,
    /// Once the boot has come so far.
    pub(crate) control: Option<ControlSocket>,
    /// Once somebody asked for it.
    pub(crate) shutdown: Option<Shutdown>,
}

impl Init {
    /// What there is before the first phase of the boot.
    pub(crate) fn new() -> Self {
        Self {
            release: Release::default(),
            boot_trace: Vec::new(),
            modules: Modules::open("/lib/modules".as_ref()),
            devices: Devices::default(),
            config: ActiveConfig::default(),
            state: StatePartition::default(),
            installer: Installer::default(),
            boots: BootSlots::default(),
            ended: None,
            settings: Settings::new(),
            network: NetworkSupervisor::new(),
            node: NodeSupervisor::new(),
            recorder: RecorderSupervisor::new(),
            page: ConsoleScreen::default(),
            control: None,
            shutdown: None,
        }
    }

    /// All that other programs may know.
    pub(crate) fn status(&self) -> Status {
        Status {
            version: self.release.version.clone(),
            kernel: self.release.kernel.clone(),
            boot_id: self.release.boot_id.clone(),
            hostname: self.settings.hostname.clone(),
            uptime: uptime(),
            phases: self.boot_trace.clone(),
            config: self.config.status().clone(),
            state: self.state.status().clone(),
            network: self.network.status.clone(),
            clock: self.settings.clock.clone(),
            node: self.node.status(),
            shutdown: self.shutdown.as_ref().map(|shutdown| shutdown.kind),
            slots: self.boots.status().clone(),
            ended: self.ended.clone(),
        }
    }

    /// How much slower than usual the machine is.
    pub(crate) fn factor(&self) -> u32 {
        self.config.get().map_or(1, |config| config.timings.factor)
    }

    /// Gives the kernel the modules, parameters and disks of the config, and says what failed.
    pub(crate) fn tune(&mut self) -> Vec<String> {
        let Some(machine) = self.config.get().map(|config| &config.machine) else {
            return Vec::new();
        };
        let modules = machine.modules.iter().filter_map(|it| self.modules.loader.load(it).err());
        let mut failed: Vec<String> = modules.map(|error| chain(&error)).collect();
        failed.extend(self.settings.tuning.set(&machine.sysctls));
        for disk in &machine.disks {
            let mounted = storage::mount(disk);
            failed.extend(mounted.err().map(|why| format!("machine.disks: {}: {why}", disk.name)));
        }
        failed
    }

    /// Reboots, with less on the disk.
    pub(crate) fn reset(&mut self, wipe: WipeScope) -> Result<(), String> {
        if self.shutdown.is_some() {
            return Err("the machine shuts down".to_owned());
        }
        self.shut_down(ShutdownKind::Reboot, "reset", GIVE_UP_GRACE);
        let wipes = self.state.devices(wipe);
        self.shutdown.iter_mut().for_each(|shutdown| shutdown.wipes.clone_from(&wipes));
        Ok(())
    }

    /// Tells every program that subscribed.
    pub(crate) fn broadcast(&mut self, event: &Event) {
        if let Some(control) = &mut self.control {
            control.broadcast(event);
        }
    }

    /// Begins to shut the machine down; asking again changes nothing.
    pub(crate) fn shut_down(&mut self, kind: ShutdownKind, reason: &str, grace: Duration) {
        if self.shutdown.is_some() {
            return;
        }
        let verb = match kind {
            ShutdownKind::Reboot => "rebooting",
            ShutdownKind::PowerOff => "powering off",
        };
        say(&format!("{verb}: {reason}; pods have {} s", grace.as_secs()));
        self.shutdown = Some(Shutdown::begin(uptime(), kind, reason, grace));
        self.node.stop();
        self.broadcast(&Event::ShuttingDown { kind, reason: reason.to_owned(), grace });
        let can_drain = self.node.pid().is_some()
            && self.control.as_ref().is_some_and(ControlSocket::has_subscribers);
        if !can_drain {
            self.step_shutdown(shutdown::Event::NodeGone);
        }
    }

    /// Tells a shutdown that is under way what happened, and does what comes next.
    pub(crate) fn step_shutdown(&mut self, event: shutdown::Event) {
        let Some(shutdown) = &mut self.shutdown else { return };
        match shutdown.step(uptime(), event) {
            Some(shutdown::Action::Terminate) => {
                say("ending all processes");
                self.network.stop();
                self.recorder.stop();
                shutdown::signal_all(Signal::SIGTERM);
            }
            Some(shutdown::Action::Kill) => shutdown::signal_all(Signal::SIGKILL),
            Some(shutdown::Action::Finish) => shutdown::finish(shutdown),
            None => {}
        }
    }

    /// Takes what the node says of itself.
    pub(crate) fn hear_node(&mut self, report: NodeReport) {
        let health = report.health.clone();
        self.node.take_report(report);
        self.step_trial(boot_assessment::Event::Heard(health));
    }

    /// Tells a version that is on trial what happened, and does what comes of it.
    pub(crate) fn step_trial(&mut self, event: boot_assessment::Event) {
        match self.boots.step(uptime(), event) {
            Some(Verdict::Bless) => {
                match self.boots.bless() {
                    Ok(()) => say(&format!("version {} is blessed", self.release.version)),
                    Err(error) => warn(&format!("the version cannot be blessed: {error}")),
                }
                self.broadcast(&Event::Slots(self.boots.status().clone()));
            }
            Some(Verdict::GiveUp { why }) => {
                let reason = format!("not blessed: {why}");
                self.shut_down(ShutdownKind::Reboot, &reason, GIVE_UP_GRACE);
            }
            None => {}
        }
    }

    /// Boots another version, after the pods have ended.
    pub(crate) fn boot_slot(&mut self, version: OsVersion, grace: Duration) -> Result<(), String> {
        if self.shutdown.is_some() {
            return Err("the machine shuts down".to_owned());
        }
        self.boots.prefer(version, &mut self.modules.loader)?;
        self.shut_down(ShutdownKind::Reboot, &format!("upgrade to {version}"), grace);
        Ok(())
    }

    /// Keeps the watchdog from resetting the machine, unless that is what is left to do.
    pub(crate) fn feed_watchdog(&mut self) {
        let now = uptime();
        let has_ended = self.shutdown.as_ref().is_some_and(|it| it.next_wake().is_none());
        let may_go_on = !has_ended && self.boots.may_go_on(now);
        if let Some(watchdog) = &mut self.devices.watchdog {
            watchdog.tick(now, may_go_on);
        }
    }

    /// How long the node may be silent. On trial that is the trial's business, and while it ends, nobody's.
    pub(crate) fn patience(&self) -> Option<Duration> {
        let may_be_ended = self.shutdown.is_none() && !self.boots.is_on_trial();
        may_be_ended.then(|| boot_assessment::SILENCE.saturating_mul(self.factor()))
    }
}

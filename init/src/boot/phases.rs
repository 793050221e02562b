//! Boot phase implementations, in the order of [`super::PHASES`].

use std::io;
use std::path::Path;

use podium_init::protocol::{self, ClockSource, StateStatus};
use podium_init::uevent::Uevents;
use podium_std_ext::format_chain;

use crate::boot_origin::{BootOrigin, HandOver, Task};
use crate::boot_slots::BootSlotsError;
use crate::boot_timeout;
use crate::console::{info, uptime, warn};
use crate::control_socket::ControlSocket;
use crate::devices::firmware;
use crate::devices::power::PowerButton;
use crate::devices::tpm::{Tpm, TpmError};
use crate::devices::watchdog::Watchdog;
use crate::disk::scan;
use crate::disk::selection::{Disk, has_several_states};
use crate::hardware_wait;
use crate::init::Init;
use crate::modules::{ModuleList, modprobe, pack};
use crate::mounts::{self, MountError};
use crate::node_supervisor::Role;
use crate::recorder_supervisor::{self, RecorderError};
use crate::release::Release;
use crate::settings::{clock, sysctl};

/// A short summary of a phase's result, or its failure.
pub(super) type Outcome = Result<String, PhaseError>;

/// The failure of a boot phase, which goes to the console and the boot trace.
#[derive(Debug, thiserror::Error)]
pub(super) enum PhaseError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Mount(#[from] MountError),
    #[error(transparent)]
    Recorder(#[from] RecorderError),
    #[error(transparent)]
    Slots(#[from] BootSlotsError),
    /// The report of a phase that continues after errors, some of which come from other processes.
    #[error("{}", .0.join("; "))]
    Steps(Vec<String>),
    #[error("locked: {0}")]
    StateLocked(String),
    #[error("{0}")]
    StateRefused(String),
    #[error("undecided")]
    StatePending,
    #[error("cannot enable module autoloading")]
    Autoloading(#[source] io::Error),
    #[error("not started: there is no usable config")]
    NoConfig,
    #[error("not started: without STATE nothing that it says could be kept")]
    NoState,
    #[error("could not be started; it will be tried again")]
    NodeNotStarted,
}

pub(super) fn make_root_pivotable(_: &mut Init) -> Outcome {
    mounts::pivotable_root()?;
    mounts::check_root_is_complete()?;
    Ok("can be pivoted".to_owned())
}

pub(super) fn mount_kernel_file_systems(_: &mut Init) -> Outcome {
    let mounted = mounts::kernel_file_systems()?;
    let controllers = mounts::delegate_controllers();
    Ok(format!("{mounted} file systems; cgroup controllers: {controllers}"))
}

pub(super) fn start_log_server(_: &mut Init) -> Outcome {
    podium_init::flight_recorder::kmsg::serve_native_log()?;
    Ok("separate from the host's kernel log".to_owned())
}

pub(super) fn set_kernel_parameters(init: &mut Init) -> Outcome {
    let sysctl::ApplyResult { set, missing } = sysctl::apply();
    // Ctrl-Alt-Del becomes a signal to process 1 instead of a reset.
    let _ = rustix::system::reboot(rustix::system::RebootCommand::CadOff);
    init.release = Release::read();
    info(&format!("Podium {} on Linux {}", init.release.version, init.release.kernel));
    if missing.is_empty() {
        return Ok(format!("{set} settings"));
    }
    Ok(format!("{set} settings; this kernel lacks {}", missing.join(", ")))
}

pub(super) fn set_clock(init: &mut Init) -> Outcome {
    init.settings.clock = clock::at_least(init.release.built);
    Ok(match init.settings.clock.source {
        ClockSource::BuildTime => {
            "the hardware clock is wrong; set to the image's build time".to_owned()
        }
        ClockSource::Hardware | ClockSource::Sntp { .. } => "from the hardware".to_owned(),
    })
}

/// Boot phase: loads the hardware watchdog drivers, or the software watchdog if there is no device, and arms it.
pub(super) fn arm_watchdog(init: &mut Init) -> Outcome {
    let modules = &mut init.modules.loader;
    let mut failed = modules.load_list(ModuleList::Guard);
    let has_hardware_watchdog = Watchdog::is_present();
    if !has_hardware_watchdog {
        failed.extend(modules.load_list(ModuleList::SoftGuard));
    }
    init.devices.watchdog = Watchdog::open(uptime());
    boot_timeout::cancel();
    let summary = match &init.devices.watchdog {
        Some(Watchdog { has_reset: true, .. }) => "armed; it has reset the machine",
        Some(_) if has_hardware_watchdog => "armed",
        Some(_) => "armed: the kernel's, the machine has none",
        None => "no watchdog found: the machine will not be reset if it hangs",
    };
    let failed: Vec<String> = failed.iter().map(|error| format_chain(error)).collect();
    if failed.is_empty() && init.devices.watchdog.is_some() {
        return Ok(summary.to_owned());
    }
    Err(PhaseError::Steps([vec![summary.to_owned()], failed].concat()))
}

/// Starts the module loader process. If that fails, PID 1 loads the modules itself.
pub(super) fn start_module_child(init: &mut Init) -> Outcome {
    init.modules.start_child(ModuleList::Data)?;
    Ok("loading what pods need".to_owned())
}

/// Boot phase: subscribes to uevents, loads the drivers, and opens the power buttons and the guest agent.
pub(super) fn find_devices(init: &mut Init) -> Outcome {
    // Subscribe before scanning, so that a device added in between is seen twice rather than missed.
    match Uevents::open() {
        Ok(uevents) => init.devices.uevents = Some(uevents),
        Err(error) => warn(&format!(
            "cannot listen for uevents, so hotplugged devices will not be detected: {error}"
        )),
    }
    let modules = &mut init.modules.loader;
    let mut failed = modules.load_list(ModuleList::Early);
    failed.extend(modules.load_for_devices());
    init.devices.power_buttons = PowerButton::find();
    init.guest_agent.start();
    let summary = format!(
        "{} modules, {} disks, {} power buttons",
        modules.count(),
        scan::disks().len(),
        init.devices.power_buttons.len()
    );
    let failed: Vec<String> = failed.iter().map(|error| format_chain(error)).collect();
    if failed.is_empty() {
        Ok(summary)
    } else {
        Err(PhaseError::Steps([vec![summary], failed].concat()))
    }
}

pub(super) fn find_origin(init: &mut Init) -> Outcome {
    let _wait = hardware_wait::begin(hardware_wait::DEVICE_TIMEOUT);
    init.origin = BootOrigin::detect(&mut init.modules.loader);
    Ok(init.origin.source.describe().to_owned())
}

pub(super) fn find_config(init: &mut Init) -> Outcome {
    let _wait = hardware_wait::begin(hardware_wait::DEVICE_TIMEOUT);
    init.config.load_external(&mut init.modules.loader);
    let status = init.config.status();
    match (init.config.get(), status.source) {
        (Some(config), Some(source)) => {
            Ok(format!("cluster {}, from {source}", config.cluster.name))
        }
        _ if init.config.is_missing() => Ok("none is offered".to_owned()),
        _ => Err(PhaseError::Steps(status.problems.iter().map(ToString::to_string).collect())),
    }
}

pub(super) fn start_network(init: &mut Init) -> Outcome {
    init.network.apply_config(init.config.get(), &mut init.modules.loader);
    let mut links = init.config.get().into_iter().flat_map(|config| &config.machine.network.links);
    let has_static_addresses = links.any(|link| !link.addressing.addresses.is_empty());
    Ok(if has_static_addresses { "fixed addresses" } else { "asking for an address" }.to_owned())
}

/// Boot phase: chooses the installer's task, and mounts the STATE partition if the node is to run.
pub(super) fn mount_state(init: &mut Init) -> Outcome {
    let _wait = hardware_wait::begin(hardware_wait::DEVICE_TIMEOUT);
    if init.state.is_mounted() || podium_init::native::is_native() {
        return open_state(init, &[]);
    }
    let disks = init.state.scan();
    let machine = init.config.get().map(|config| &config.machine);
    init.installer.update_task(init.origin, &disks, machine);
    let reason = match &init.installer.task {
        Task::Run => return open_state(init, &disks),
        Task::Install => "Podium is on no disk yet".to_owned(),
        Task::HandOver(installation) => format!("Podium is installed on {}", installation.disk),
        Task::Wait(_) if has_several_states(&disks) => SEVERAL_INSTALLATIONS.to_owned(),
        Task::Wait(installation) => explain_waiting(&installation.disk, init.origin.hand_over),
    };
    init.state.decline(reason.clone());
    init.network.apply_config(init.config.get(), &mut init.modules.loader);
    Ok(reason)
}

const SEVERAL_INSTALLATIONS: &str = "Podium is installed on several disks, which are left alone; to start one, remove the installer, and \
     put that disk first in the boot order";

fn explain_waiting(disk: &str, hand_over: HandOver) -> String {
    let firmware_hint = if firmware::is_uefi() { "" } else { ", or switch it to UEFI" };
    let remedy = match hand_over {
        HandOver::Possible | HandOver::Declined => "reboot to start it".to_owned(),
        HandOver::Failed => format!(
            "to start it, remove the installer and reboot. If that fails, the firmware cannot boot from that disk: check \
             its boot order{firmware_hint}"
        ),
    };
    format!(
        "Podium is already installed on {disk}, and is left alone; {remedy}. To destroy that installation and its \
         volumes, add `--overwrite {disk}` to the setup command"
    )
}

/// Boot phase: creates STATE on the disk that the installer has written.
pub(super) fn mount_installed_state(init: &mut Init) -> Outcome {
    let _wait = hardware_wait::begin(hardware_wait::DEVICE_TIMEOUT);
    let disks = init.state.scan();
    open_state(init, &disks)
}

/// Mounts the STATE partition, and reconciles the active config with the one stored there.
fn open_state(init: &mut Init, disks: &[Disk]) -> Outcome {
    let machine = init.config.get().map(|config| &config.machine);
    init.state.mount(disks, machine, init.config.state_disk(), &mut init.modules.loader);
    let outcome = match init.state.status() {
        StateStatus::Mounted { device, size_bytes, made, encrypted } => {
            close_tpm();
            init.network.typed_address = None;
            init.config.reconcile_with_stored(
                *encrypted,
                crate::active_config::read_member_name().as_deref(),
            );
            if !encrypted
                && init.config.get().is_some_and(|config| config.machine.encryption.is_some())
            {
                warn(
                    "STATE was created without encryption and stays unencrypted until the machine is reset",
                );
            }
            let verb = if *made { "made on" } else { "found on" };
            let encryption = if *encrypted { "encrypted, " } else { "" };
            Ok(format!("{encryption}{verb} {device}, {} MiB", size_bytes >> 20))
        }
        StateStatus::Locked { reason, .. } => Err(PhaseError::StateLocked(reason.clone())),
        StateStatus::Refused { reason } => Err(PhaseError::StateRefused(reason.clone())),
        StateStatus::Pending => Err(PhaseError::StatePending),
    };
    // The network was started with the previous config, or without one.
    init.network.apply_config(init.config.get(), &mut init.modules.loader);
    init.pin_nics();
    outcome
}

/// Blocks further TPM unsealing. Must run before acting on STATE or its config: an attacker may have supplied both, and
/// a single sysctl is enough to run a program.
fn close_tpm() {
    match Tpm::open().and_then(|mut tpm| tpm.close()) {
        Ok(()) | Err(TpmError::Absent) => {}
        Err(error) => warn(&format!(
            "cannot lock the TPM, so privileged pods may be able to unseal keys: {}",
            format_chain(&error)
        )),
    }
}

pub(super) fn start_recorder(init: &mut Init) -> Outcome {
    Ok(recorder_supervisor::start(init)?)
}

pub(super) fn settle_slots(init: &mut Init) -> Outcome {
    let _wait = hardware_wait::begin(hardware_wait::DEVICE_TIMEOUT);
    let factor = init.factor();
    let modules = &mut init.modules.loader;
    if let Some(summary) = init.boot_slots.ignore_unless_from_disk(init.origin.source) {
        return Ok(summary);
    }
    Ok(init.boot_slots.settle(&init.release.version, init.state.status(), factor, modules)?)
}

pub(super) fn set_hostname(init: &mut Init) -> Outcome {
    let name = init.config.get().and_then(|config| config.machine.hostname.clone());
    init.settings.update_hostname(name.as_deref())?;
    Ok(init.settings.hostname.clone())
}

pub(super) fn finish_data_modules(init: &mut Init) -> Outcome {
    let before = init.modules.loader.count();
    let mut failed = init.modules.finish(ModuleList::Data);
    if let Err(error) = sysctl::size_conntrack() {
        failed.push(format!("cannot size the conntrack table: {error}"));
    }
    let loaded = init.modules.loader.count().saturating_sub(before);
    if failed.is_empty() { Ok(format!("{loaded} loaded")) } else { Err(PhaseError::Steps(failed)) }
}

/// Boot phase: creates the host files that add-ons expect, and enables loading modules on demand.
pub(super) fn prepare_host(init: &mut Init) -> Outcome {
    if !init.state.is_mounted() {
        return Ok("waits for STATE".to_owned());
    }
    let _wait = hardware_wait::begin(hardware_wait::DEVICE_TIMEOUT);
    // A full disk must not fail the boot: only some pods need these files.
    if let Err(error) = podium_init::host_files::create() {
        warn(&format!("cannot create the host files for add-ons: {error}"));
    }
    if podium_init::native::is_native() {
        return Ok("host files".to_owned());
    }
    if let Err(error) = pack::move_to_state() {
        warn(&format!("cannot move unused modules to STATE, so they stay in memory: {error}"));
    }
    modprobe::enable().map_err(PhaseError::Autoloading)?;
    crate::hypervisor_mounts::mount_all().map_err(|error| {
        PhaseError::Steps(vec![format!("cannot mount the hypervisor's directories: {error}")])
    })?;
    Ok("host files; modules load on demand".to_owned())
}

pub(super) fn open_control_socket(init: &mut Init) -> Outcome {
    init.control = Some(ControlSocket::open(Path::new(protocol::SOCKET))?);
    Ok(protocol::SOCKET.to_owned())
}

pub(super) fn tune(init: &mut Init) -> Outcome {
    // The config is untrusted until STATE is mounted.
    if !init.state.is_mounted() {
        return Ok("waits for STATE".to_owned());
    }
    let failed = init.apply_host_settings(&[]);
    if failed.is_empty() {
        Ok("applied from the machine config".to_owned())
    } else {
        Err(PhaseError::Steps(failed))
    }
}

/// Starts the node if it has a config and STATE. Otherwise starts maintenance mode or the installer to obtain them.
pub(super) fn start_node(init: &mut Init) -> Outcome {
    let is_locked = matches!(init.state.status(), StateStatus::Locked { .. });
    let task = &init.installer.task;
    let role = match init.config.get() {
        _ if matches!(task, Task::HandOver(_)) => {
            init.installer.schedule(uptime());
            return Ok("starts from the installed disk, after a reboot".to_owned());
        }
        _ if is_locked || init.config.is_missing() => Role::Maintenance,
        None => return Err(PhaseError::NoConfig),
        Some(_) if *task == Task::Install => {
            init.installer.schedule(uptime());
            return Ok("starts when Podium is installed".to_owned());
        }
        Some(_) if matches!(task, Task::Wait(_)) => Role::Maintenance,
        Some(_) if !init.state.is_mounted() => return Err(PhaseError::NoState),
        Some(config) => Role::Node(config.machine.proxy.clone()),
    };
    let purpose = if role == Role::Maintenance { " for maintenance" } else { "" };
    match init.node.start(role) {
        Some(_) if init.node.is_replaced() => Ok("takes the place of maintenance".to_owned()),
        Some(pid) => Ok(format!("started{purpose} as process {pid}")),
        None => Err(PhaseError::NodeNotStarted),
    }
}

pub(super) fn request_late_modules(init: &mut Init) -> bool {
    init.modules.request(ModuleList::Late)
}

pub(super) fn finish_late_modules(init: &mut Init) -> Outcome {
    let failed = init.modules.finish(ModuleList::Late);
    init.modules.stop_child();
    if failed.is_empty() {
        Ok("loaded kernel modules for multi-machine networking".to_owned())
    } else {
        Err(PhaseError::Steps(failed))
    }
}

pub(super) fn seal_root(_: &mut Init) -> Outcome {
    mounts::read_only_root()?;
    Ok("the root is read-only".to_owned())
}

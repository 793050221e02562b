//! What each phase of the boot does, in the order of [`super::PHASES`].

use std::path::Path;

use podium_init::config::Network;
use podium_init::protocol::{self, ClockSource, ConfigSource, StateStatus};

use crate::active_config::ActiveConfig;
use crate::alarm;
use crate::console::{chain, say, uptime, warn};
use crate::control_socket::ControlSocket;
use crate::devices::power::PowerButton;
use crate::devices::uevent::Uevents;
use crate::devices::watchdog::Watchdog;
use crate::disk::scan;
use crate::init::Init;
use crate::modules::ModuleList;
use crate::mounts;
use crate::release::Release;
use crate::settings::{self, clock, sysctl};

/// What was done in a few words, or what is missing because of it.
type Outcome = Result<String, String>;

pub(super) fn make_root_pivotable(_: &mut Init) -> Outcome {
    mounts::pivotable_root().map(|()| "can be pivoted".to_owned()).map_err(|error| chain(&error))
}

pub(super) fn mount_kernel_file_systems(_: &mut Init) -> Outcome {
    let mounted = mounts::kernel_file_systems().map_err(|error| chain(&error))?;
    let controllers = mounts::delegate_controllers();
    Ok(format!("{mounted} file systems; cgroup controllers: {controllers}"))
}

pub(super) fn set_kernel_parameters(init: &mut Init) -> Outcome {
    let sysctl::Applied { set, missing } = sysctl::apply();
    // Ctrl-Alt-Del becomes a signal to process 1 instead of a reset.
    let _ = rustix::system::reboot(rustix::system::RebootCommand::CadOff);
    init.release = Release::read();
    say(&format!("Podium {} on Linux {}", init.release.version, init.release.kernel));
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

pub(super) fn arm_watchdog(init: &mut Init) -> Outcome {
    let modules = &mut init.modules.loader;
    let mut failed = modules.load_list(ModuleList::Guard);
    let own = Watchdog::is_there();
    if !own {
        failed.extend(modules.load_list(ModuleList::SoftGuard));
    }
    init.devices.watchdog = Watchdog::open(uptime());
    alarm::cancel();
    let armed = match &init.devices.watchdog {
        Some(Watchdog { has_reset: true, .. }) => "armed; it has reset the machine",
        Some(_) if own => "armed",
        Some(_) => "armed: the kernel's, the machine has none",
        None => "there is none: a machine that hangs stays so",
    };
    let failed: Vec<String> = failed.iter().map(|error| chain(error)).collect();
    if failed.is_empty() && init.devices.watchdog.is_some() {
        return Ok(armed.to_owned());
    }
    Err([vec![armed.to_owned()], failed].concat().join("; "))
}

/// If this fails, PID 1 loads the modules itself.
pub(super) fn start_module_child(init: &mut Init) -> Outcome {
    init.modules.start_child(ModuleList::Data).map_err(|error| error.to_string())?;
    Ok("loading what pods need".to_owned())
}

pub(super) fn find_devices(init: &mut Init) -> Outcome {
    // First the stream, then the devices that are there: what comes between is seen twice, never missed.
    match Uevents::open() {
        Ok(uevents) => init.devices.uevents = Some(uevents),
        Err(error) => warn(&format!("devices that come later will not be noticed: {error}")),
    }
    let modules = &mut init.modules.loader;
    let mut failed = modules.load_list(ModuleList::Early);
    failed.extend(modules.load_for_devices());
    init.devices.power_buttons = PowerButton::find();
    let found = format!(
        "{} modules, {} disks, {} power buttons",
        modules.count(),
        scan::disks().len(),
        init.devices.power_buttons.len()
    );
    let failed: Vec<String> = failed.iter().map(|error| chain(error)).collect();
    if failed.is_empty() { Ok(found) } else { Err(format!("{found}; {}", failed.join("; "))) }
}

pub(super) fn find_config(init: &mut Init) -> Outcome {
    init.config = ActiveConfig::find(&mut init.modules.loader);
    let status = init.config.status();
    match (init.config.get(), status.source) {
        (Some(config), Some(source)) => {
            let from = match source {
                ConfigSource::FwCfg => "the hypervisor",
                ConfigSource::Esp => "the EFI system partition",
                ConfigSource::LastGood => "STATE",
            };
            Ok(format!("cluster {}, from {from}", config.cluster.name))
        }
        (_, _) => {
            Err(status.problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))
        }
    }
}

pub(super) fn start_network(init: &mut Init) -> Outcome {
    init.network.start(init.config.get());
    Ok(match init.config.get().map(|config| &config.machine.network) {
        Some(Network::Static { .. }) => "fixed addresses".to_owned(),
        Some(Network::Dhcp) | None => "asking for an address".to_owned(),
    })
}

pub(super) fn mount_state(init: &mut Init) -> Outcome {
    let named = init.config.get().and_then(|config| config.machine.state_disk.as_deref());
    match init.state.mount(named) {
        StateStatus::Mounted { device, size_bytes, made } => {
            let restored = init.config.save_or_restore();
            // The network child runs already, without a config, and so asks for an address.
            let config = init.config.get();
            if restored && config.is_some_and(|it| it.machine.network != Network::Dhcp) {
                init.network.restart();
            }
            let verb = if *made { "made on" } else { "found on" };
            Ok(format!("{verb} {device}, {} MiB", size_bytes >> 20))
        }
        StateStatus::Refused { reason } => Err(reason.clone()),
        StateStatus::Pending => Err("undecided".to_owned()),
    }
}

pub(super) fn settle_slots(init: &mut Init) -> Outcome {
    let (version, factor) = (&init.release.version, init.factor());
    init.boots.settle(version, init.state.status(), factor, &mut init.modules.loader)
}

pub(super) fn set_hostname(init: &mut Init) -> Outcome {
    let name = init.config.get().and_then(|config| config.machine.hostname.clone());
    init.settings
        .set_hostname(&name.unwrap_or_else(settings::default_hostname))
        .map_err(|error| error.to_string())?;
    Ok(init.settings.hostname.clone())
}

pub(super) fn finish_data_modules(init: &mut Init) -> Outcome {
    let before = init.modules.loader.count();
    let failed = init.modules.finish(ModuleList::Data);
    let loaded = init.modules.loader.count() - before;
    if failed.is_empty() { Ok(format!("{loaded} loaded")) } else { Err(failed.join("; ")) }
}

pub(super) fn open_control_socket(init: &mut Init) -> Outcome {
    let control =
        ControlSocket::open(Path::new(protocol::SOCKET)).map_err(|error| error.to_string())?;
    init.control = Some(control);
    Ok(protocol::SOCKET.to_owned())
}

/// Starts the node, if it has what it needs.
pub(super) fn start_node(init: &mut Init) -> Outcome {
    if !matches!(init.state.status(), StateStatus::Mounted { .. }) {
        return Err("not started: without STATE nothing that it says could be kept".to_owned());
    }
    if init.config.get().is_none() {
        return Err("not started: there is no usable config".to_owned());
    }
    match init.node.start() {
        Some(pid) => Ok(format!("started as process {pid}")),
        None => Err("could not be started; it will be tried again".to_owned()),
    }
}

pub(super) fn request_late_modules(init: &mut Init) -> bool {
    init.modules.request(ModuleList::Late)
}

pub(super) fn finish_late_modules(init: &mut Init) -> Outcome {
    let failed = init.modules.finish(ModuleList::Late);
    init.modules.stop_child();
    if failed.is_empty() {
        Ok("what only other machines make necessary".to_owned())
    } else {
        Err(failed.join("; "))
    }
}

pub(super) fn seal_root(_: &mut Init) -> Outcome {
    mounts::read_only_root()
        .map(|()| "the root is read-only".to_owned())
        .map_err(|error| chain(&error))
}

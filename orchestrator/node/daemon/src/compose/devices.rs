//! Keeps the agent informed of the devices that `machine.devices` selects.

use std::time::{Duration, Instant};
use std::{io, iter, thread};

use podium_agent::{Agent, CharDevice, DeviceResource};
use podium_init::config::devices as config;
use podium_init::hardware::devices::{self as hardware, Device, Node};
use podium_init::uevent::{Notification, Uevents};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// The kernel drops uevents when the socket's buffer is full.
const RESCAN_INTERVAL: Duration = Duration::from_secs(30);

/// Returns each resource with the devices that are present. Blocks.
pub(super) fn scan(resources: &[config::DeviceResource]) -> Vec<DeviceResource> {
    if resources.is_empty() { Vec::new() } else { select(resources, &hardware::list()) }
}

/// Assigns the `present` devices to the configured resources, in the agent's types.
fn select(resources: &[config::DeviceResource], present: &[Device]) -> Vec<DeviceResource> {
    let convert_node =
        |node: &Node| CharDevice { path: node.path.clone(), major: node.major, minor: node.minor };
    let selections = resources.iter().zip(config::assign(resources, present));
    let resources = selections.map(|(resource, selection)| DeviceResource {
        name: resource.name.clone(),
        shares: resource.shares,
        container_path: resource.container_path.clone(),
        devices: selection
            .into_iter()
            .map(|(key, nodes)| (key.to_owned(), nodes.into_iter().map(convert_node).collect()))
            .collect(),
    });
    resources.collect()
}

/// Starts a thread that scans again whenever a device node is added or removed.
pub(super) fn watch(resources: Vec<config::DeviceResource>, agent: Agent) -> io::Result<()> {
    if resources.is_empty() {
        return Ok(());
    }
    let uevents = Uevents::open()?;
    let mut previous_check = Ok(());
    let rescan_forever = move || loop {
        let present = hardware::list();
        agent.set_device_resources(select(&resources, &present));
        let check = config::check(&resources, &present);
        if let Err(error) = &check
            && check != previous_check
        {
            tracing::warn!(%error, "a device is not offered to pods");
        }
        previous_check = check;
        wait_for_change(&uevents);
    };
    thread::Builder::new().name("devices".to_owned()).spawn(rescan_forever).map(drop)
}

/// Returns after a uevent about a device node, after lost uevents, or after [`RESCAN_INTERVAL`].
fn wait_for_change(uevents: &Uevents) {
    let started = Instant::now();
    while let Some(remaining) = RESCAN_INTERVAL.checked_sub(started.elapsed()) {
        let timeout = Timespec::try_from(remaining).ok();
        let _interrupted = poll(&mut [PollFd::new(uevents, PollFlags::IN)], timeout.as_ref());
        let pending = iter::from_fn(|| uevents.receive());
        let needs_scan = |notification: &Notification| match notification {
            Notification::Device(event) => event.has_node,
            Notification::Overrun => true,
        };
        if pending.filter(needs_scan).count() > 0 {
            return;
        }
    }
}

//! Devices of the machine config: extended resources without a plugin (compare generic-device-plugin).
//!
//! Each share of a device is one entry of a [`Resource`], and is assigned and recorded like the device of a plugin. The
//! record has no nodes, because they change when a device is plugged in again. Instead, one task per pod passes the
//! current nodes to its containers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use podium_plugin_api::device_plugin as api;
use podium_shim_protocol::{CharDevice, ContainerState, FailureKind};
use podium_std_ext::format_chain;
use tokio::time::Instant;

use super::plugins::Resource;
use super::{DeviceManager, State};
use crate::shim::{Shim, ShimError};

/// The ID of a share is `PREFIX`, its number with three digits, `:` and the device's key. In their order, IDs alternate
/// between devices.
const PREFIX: &str = "podium:";
/// These nodes keep their paths, where libusb looks for them. They also appear before the node of a driver, which they
/// must not stand in for.
const RAW_USB_DIRECTORY: &str = "/dev/bus/usb/";
/// Time for which a pod waits for its device before it takes another. A Coral TPU leaves the bus for a second or two to
/// load its firmware.
const REPLACEMENT_DELAY: Duration = Duration::from_secs(5);
/// Interval of updates while a pod's device is missing, or after an error.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// An extended resource of the machine config, with the devices that are present.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeviceResource {
    pub name: String,
    /// The number of containers that may use each device at once, at most 1000.
    pub shares: u32,
    /// The path of a device's first node in containers, if it is not the same as on the machine.
    pub container_path: Option<String>,
    /// The nodes of each device, by a key that stays the same while the device is in the same port.
    pub devices: BTreeMap<String, Vec<CharDevice>>,
}

/// The time since which each of a pod's shares has been missing, by resource and ID.
type Absences = BTreeMap<(String, String), Instant>;

impl DeviceManager {
    /// Replaces the devices of these resources.
    pub(crate) fn set_configured(&self, resources: Vec<DeviceResource>) {
        let mut has_changed = false;
        for resource in resources {
            has_changed |= self.state().configure(resource);
        }
        // A shim revokes a removed device by itself, so it needs the list even if the device has returned between two
        // scans.
        self.pod_devices_changed.send_replace(());
        if has_changed {
            self.capacity_changed.notify_one();
            self.retry_waiting_pods();
        }
    }

    /// Starts the task of a pod that has configured devices, unless it is running.
    pub(super) fn start_follower(self: &Arc<Self>, uid: &str) {
        let mut state = self.state();
        if state.list_shares(uid).next().is_some() && state.followed.insert(uid.to_owned()) {
            podium_tasks::spawn(Arc::clone(self).follow_pod(uid.to_owned()));
        }
    }

    /// Gives a container that was created, but not yet started, its configured devices.
    pub(crate) async fn attach(
        &self,
        uid: &str,
        container: &str,
        id: &str,
    ) -> Result<(), ShimError> {
        if !self.state().has_shares(uid, container) {
            return Ok(());
        }
        let _guard = self.find_lock(uid).lock_owned().await;
        let nodes = self.state().list_nodes(uid, container);
        Shim::at(&self.run_dir.join(uid)).set_devices(id, nodes).await
    }

    /// Keeps the device nodes of a pod's containers current as devices are plugged and unplugged, until the pod has no
    /// configured devices. Only the first of consecutive failures is logged.
    async fn follow_pod(self: Arc<Self>, uid: String) {
        let mut changes = self.pod_devices_changed.subscribe();
        let mut absences = Absences::new();
        let mut has_failed = false;
        while self.state().keep_following(&uid) {
            let guard = self.find_lock(&uid).lock_owned().await;
            self.replace_missing(&uid, &mut absences).await;
            let result = self.update_containers(&uid).await;
            drop(guard);
            if let Err(error) = &result
                && !has_failed
            {
                tracing::warn!(
                    pod = uid,
                    error = format_chain(error),
                    "cannot update the pod's devices; will retry"
                );
            }
            has_failed = result.is_err();
            tokio::select! {
                _ = changes.changed() => {}
                () = tokio::time::sleep(RETRY_INTERVAL), if has_failed || !absences.is_empty() => {}
            }
        }
    }

    /// Containers get a replacement only once it is recorded.
    async fn replace_missing(&self, uid: &str, absences: &mut Absences) {
        let previous = self.devices_of(uid);
        let is_replaced = self.state().replace_missing(uid, absences, Instant::now());
        if is_replaced && let Err(error) = self.write_record(uid, false).await {
            tracing::warn!(
                pod = uid,
                %error,
                "cannot record the replacement of a missing device; will retry"
            );
            self.update(uid, |devices| *devices = previous);
        }
    }

    /// Sends the shim the current device nodes of each container that has configured devices and has not exited.
    /// Continues after a failure, and returns the last error.
    async fn update_containers(&self, uid: &str) -> Result<(), ShimError> {
        let shim = Shim::at(&self.run_dir.join(uid));
        let containers = match shim.status().await {
            Ok(status) => status.containers,
            // A pod without a shim has no containers.
            Err(ShimError::Unreachable(_)) if !shim.exists() => return Ok(()),
            Err(error) => return Err(error),
        };
        let mut result = Ok(());
        for container in containers {
            let has_exited = matches!(container.state, ContainerState::Exited(_));
            if has_exited || !self.state().has_shares(uid, &container.name) {
                continue;
            }
            let nodes = self.state().list_nodes(uid, &container.name);
            match shim.set_devices(&container.id, nodes).await {
                Err(error) if error.kind() != Some(FailureKind::NotFound) => result = Err(error),
                Ok(()) | Err(_) => {}
            }
        }
        result
    }
}

impl State {
    /// Sets a resource from the machine config. Each device is offered `shares` times, under different IDs, so that
    /// several containers can use it. Returns whether the resource has changed.
    pub(super) fn configure(&mut self, configured: DeviceResource) -> bool {
        let resource = self.resources.entry(configured.name.clone()).or_default();
        if resource.configured.as_ref() == Some(&configured) {
            return false;
        }
        resource.devices.clear();
        for key in configured.devices.keys() {
            for share in 0..configured.shares {
                let id = format!("{PREFIX}{share:03}:{key}");
                let device = api::Device {
                    ID: id.clone(),
                    health: "Healthy".to_owned(),
                    ..Default::default()
                };
                resource.devices.insert(id, device);
            }
        }
        resource.configured = Some(configured);
        true
    }

    /// Returns the resource of a device that the container needs, but that is not present.
    pub(super) fn find_missing(&self, uid: &str, container: &str) -> Option<String> {
        let mut shares = self.list_shares(uid).filter(|share| share.container == container);
        shares
            .find(|share| self.find_device(share).is_none())
            .map(|share| share.resource.to_owned())
    }

    fn keep_following(&mut self, uid: &str) -> bool {
        let has_shares = self.list_shares(uid).next().is_some();
        if !has_shares {
            self.followed.remove(uid);
        }
        has_shares
    }

    fn has_shares(&self, uid: &str, container: &str) -> bool {
        self.list_shares(uid).any(|share| share.container == container)
    }

    /// Includes the shares of resources that the config no longer has.
    fn list_shares(&self, uid: &str) -> impl Iterator<Item = Share<'_>> {
        let assignments = self.pods.get(uid).into_iter().flat_map(|pod| &pod.assignments);
        assignments.flat_map(|assignment| {
            let ids = assignment.ids.iter().filter(|id| id.starts_with(PREFIX));
            ids.map(|id| Share {
                container: &assignment.container,
                resource: &assignment.resource,
                id,
            })
        })
    }

    /// A container keeps its device if the config has reduced the number of shares.
    fn find_device(&self, share: &Share<'_>) -> Option<(&DeviceResource, &[CharDevice])> {
        let resource = self.resources.get(share.resource)?.configured.as_ref()?;
        Some((resource, resource.devices.get(parse_key(share.id)?)?))
    }

    /// Lists a container's device nodes with their paths in the container. If a resource has a `container_path`, the
    /// first node of each device moves there, unless it is a raw USB node. A path that is taken gets the suffix `-1`,
    /// `-2` and so on.
    fn list_nodes(&self, uid: &str, container: &str) -> Vec<CharDevice> {
        let mut nodes = Vec::new();
        let mut unmoved_nodes = Vec::new();
        let mut seen_paths = BTreeSet::new();
        for share in self.list_shares(uid).filter(|share| share.container == container) {
            let Some((resource, device)) = self.find_device(&share) else { continue };
            let mut device_nodes =
                device.iter().filter(|node| seen_paths.insert(&node.path)).cloned().peekable();
            if let Some(path) = &resource.container_path
                && let Some(first) =
                    device_nodes.next_if(|first| !first.path.starts_with(RAW_USB_DIRECTORY))
            {
                nodes.push(CharDevice { path: path.clone(), ..first });
            }
            unmoved_nodes.extend(device_nodes);
        }
        nodes.extend(unmoved_nodes);
        let mut uses_by_path = BTreeMap::<String, usize>::new();
        for node in &mut nodes {
            let count = uses_by_path.entry(node.path.clone()).or_default();
            if *count > 0 {
                node.path = format!("{}-{count}", node.path);
            }
            *count += 1;
        }
        nodes
    }

    /// Replaces each device of the pod that has been unplugged for [`REPLACEMENT_DELAY`] with a free one of the same
    /// resource. Updates `absences`, which records since when each is missing. Returns whether any was replaced.
    fn replace_missing(&mut self, uid: &str, absences: &mut Absences, now: Instant) -> bool {
        let missing = self.list_shares(uid).filter(|share| self.find_device(share).is_none());
        let missing = missing.map(|share| (share.resource.to_owned(), share.id.to_owned()));
        *absences =
            missing.map(|key| (key.clone(), absences.get(&key).copied().unwrap_or(now))).collect();
        let mut is_replaced = false;
        for ((resource, missing_id), missing_since) in &*absences {
            if now.saturating_duration_since(*missing_since) < REPLACEMENT_DELAY {
                continue;
            }
            let Some(free_id) = self.find_free(resource) else { continue };
            let assignments =
                self.pods.get_mut(uid).into_iter().flat_map(|pod| &mut pod.assignments);
            for assignment in assignments.filter(|assignment| assignment.resource == *resource) {
                for assigned_id in
                    assignment.ids.iter_mut().filter(|assigned_id| *assigned_id == missing_id)
                {
                    assigned_id.clone_from(&free_id);
                }
            }
            is_replaced = true;
        }
        is_replaced
    }

    fn find_free(&self, name: &str) -> Option<String> {
        let resource = self.resources.get(name).filter(|resource| resource.configured.is_some())?;
        let shares = self.pods.keys().flat_map(|uid| self.list_shares(uid));
        let taken: BTreeSet<&str> =
            shares.filter(|share| share.resource == name).map(|share| share.id).collect();
        resource.list_free(&taken).into_iter().next()
    }
}

impl Resource {
    /// Lists the healthy devices that are not taken. A share from before the config reduced their number counts as one
    /// of its device's.
    pub(super) fn list_free(&self, taken: &BTreeSet<&str>) -> Vec<String> {
        let obsolete = taken.iter().filter(|id| !self.devices.contains_key(**id));
        let mut occupied: Vec<&str> = obsolete.filter_map(|id| parse_key(id)).collect();
        let mut free = Vec::new();
        for id in self.healthy().filter(|id| !taken.contains(id.as_str())) {
            if let Some(position) = occupied.iter().position(|key| parse_key(id) == Some(key)) {
                occupied.swap_remove(position);
            } else {
                free.push(id.clone());
            }
        }
        free
    }
}

/// Returns the key of the device that a share belongs to.
fn parse_key(id: &str) -> Option<&str> {
    let (_number, key) = id.strip_prefix(PREFIX)?.split_once(':')?;
    Some(key)
}

/// One share of a configured device that a container holds.
struct Share<'a> {
    container: &'a str,
    resource: &'a str,
    id: &'a str,
}

#[cfg(test)]
mod tests {
    use super::super::record::Assignment;
    use super::*;

    /// Each device is a key and the names of its nodes.
    fn configure(state: &mut State, name: &str, path: Option<&str>, devices: &[(&str, &str)]) {
        let build_node =
            |name: &str| CharDevice { path: format!("/dev/{name}"), major: 188, minor: 0 };
        let devices = devices
            .iter()
            .map(|(key, names)| ((*key).to_owned(), names.split(' ').map(build_node).collect()));
        state.configure(DeviceResource {
            name: name.to_owned(),
            shares: 1,
            container_path: path.map(str::to_owned),
            devices: devices.collect(),
        });
    }

    fn hold(state: &mut State, uid: &str, resource: &str, shares: &[&str]) {
        state.pods.entry(uid.to_owned()).or_default().assignments.push(Assignment {
            container: "c".to_owned(),
            resource: resource.to_owned(),
            ids: shares.iter().map(|share| format!("{PREFIX}{share}")).collect(),
            ..Assignment::default()
        });
    }

    fn list_paths(state: &State, uid: &str) -> Vec<String> {
        state.list_nodes(uid, "c").into_iter().map(|node| node.path).collect()
    }

    #[test]
    fn container_paths_are_unique_and_configured_ones_take_precedence() {
        let mut state = State::default();
        configure(&mut state, "a.b/meter", None, &[("1-1", "ttyUSB0")]);
        let sticks = [("1-2", "ttyUSB1 bus/usb/001/003"), ("1-3", "ttyUSB2")];
        configure(&mut state, "a.b/stick", Some("/dev/ttyUSB0"), &sticks);
        hold(&mut state, "a", "a.b/meter", &["000:1-1"]);
        hold(&mut state, "a", "a.b/stick", &["000:1-2", "000:1-3", "001:1-2"]);
        assert_eq!(
            list_paths(&state, "a"),
            ["/dev/ttyUSB0", "/dev/ttyUSB0-1", "/dev/ttyUSB0-2", "/dev/bus/usb/001/003"]
        );
        assert!(state.list_nodes("a", "other").is_empty());
        configure(&mut state, "a.b/stick", Some("/dev/ttyUSB0"), &[("1-2", "bus/usb/001/004")]);
        assert_eq!(list_paths(&state, "a"), ["/dev/ttyUSB0", "/dev/bus/usb/001/004"]);
    }

    #[test]
    fn share_beyond_the_reduced_number_still_occupies_its_device() {
        let mut state = State::default();
        configure(&mut state, "a.b/tpu", None, &[("1", "one"), ("2", "two")]);
        hold(&mut state, "a", "a.b/tpu", &["001:1"]);
        assert_eq!(state.find_free("a.b/tpu"), Some(format!("{PREFIX}000:2")));
        hold(&mut state, "b", "a.b/tpu", &["000:2"]);
        assert_eq!(state.find_free("a.b/tpu"), None);
    }

    #[test]
    fn missing_device_is_replaced_after_a_delay_and_only_by_a_free_one() {
        let (mut state, mut absences, start) = (State::default(), Absences::new(), Instant::now());
        let mut replace = |state: &mut State, seconds| {
            state.replace_missing("a", &mut absences, start + Duration::from_secs(seconds))
        };
        hold(&mut state, "a", "a.b/tpu", &["000:1"]);
        hold(&mut state, "b", "a.b/tpu", &["000:2"]);
        configure(&mut state, "a.b/tpu", None, &[("2", "two"), ("3", "three")]);
        assert!(!replace(&mut state, 0) && !replace(&mut state, 4));
        configure(&mut state, "a.b/tpu", None, &[("1", "again"), ("2", "two"), ("3", "three")]);
        assert!(!replace(&mut state, 5));
        assert_eq!(list_paths(&state, "a"), ["/dev/again"]);
        configure(&mut state, "a.b/tpu", None, &[("2", "two")]);
        assert!(!replace(&mut state, 6) && !replace(&mut state, 60));
        assert_eq!(state.find_missing("a", "c").as_deref(), Some("a.b/tpu"));
        configure(&mut state, "a.b/tpu", None, &[("2", "two"), ("4", "four")]);
        assert!(replace(&mut state, 61));
        assert_eq!(
            [list_paths(&state, "a"), list_paths(&state, "b")],
            [["/dev/four"], ["/dev/two"]]
        );
    }
}

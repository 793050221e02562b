//! PVC conditions that report the health of a replicated volume.

use std::time::Duration;

use podium_types::Now;
use podium_types::kinds::podium::replicated_volume::health::{ReplicaHealth, VolumeHealth};
use podium_types::kinds::podium::replicated_volume::{CopyOrder, ReplicatedVolume};

use super::is_node_available;
use super::placement::free_space;
use crate::cache::Cache;
use crate::plan::Plan;
use crate::pod::remaining_delay;
use crate::scheduler::filter;
use crate::volumes::volume_drivers::quantity;

/// Condition type: no node can open the volume.
pub(in crate::volumes::volume_drivers) const CLOSED: &str = "VolumeClosed";
/// Condition type: fewer replicas than desired are in sync.
pub(in crate::volumes::volume_drivers) const DEGRADED: &str = "VolumeDegraded";

/// Grace period before reporting: whenever a volume is opened, its other replicas are stale for a few seconds.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

fn assess_health(cache: &Cache, volume: &ReplicatedVolume) -> VolumeHealth {
    VolumeHealth::compute(volume, |node| is_ready(cache, node))
}

fn is_ready(cache: &Cache, node: &str) -> bool {
    cache.node(node).is_some_and(|node| filter::ready(node))
}

/// The reason why no node can open the volume, if so.
pub(in crate::volumes::volume_drivers) fn closed(
    cache: &Cache,
    volume: &ReplicatedVolume,
) -> Option<String> {
    if let Some(reason) = volume.describe_suspension() {
        return Some(reason);
    }
    (assess_health(cache, volume) == VolumeHealth::Closed).then(|| {
        format!("no available machine has an up-to-date copy: {}", describe_unusable(cache, volume))
    })
}

/// Describes a degradation that has outlasted the grace period. Otherwise requeues `plan` for the end of that period.
pub(in crate::volumes::volume_drivers) fn degraded(
    cache: &Cache,
    volume: &ReplicatedVolume,
    now: Now,
    plan: &mut Plan,
) -> Option<String> {
    if assess_health(cache, volume) != VolumeHealth::Degraded {
        return None;
    }
    // The remaining grace period of each replica that has just become stale on an available machine.
    let stale = volume.spec.members().filter(|replica| {
        !volume.is_in_sync(replica.id) && is_node_available(cache, &replica.node_name)
    });
    let stale_times =
        stale.filter_map(|replica| Some(volume.status.copy(replica.id).lag.since.as_ref()?.0));
    let grace_periods: Vec<Duration> =
        stale_times.filter_map(|since| remaining_delay(GRACE_PERIOD, since, now)).collect();
    let in_sync = volume.in_sync().filter(|replica| is_ready(cache, &replica.node_name)).count();
    let desired = volume.spec.replicas as usize;
    if in_sync + grace_periods.len() >= desired {
        grace_periods.into_iter().for_each(|remaining| plan.wake(remaining));
        return None;
    }
    let write_requirement = match volume.min_in_sync() {
        minimum if in_sync < minimum => format!(", and writes need {minimum} (minInSyncCopies)"),
        _ => String::new(),
    };
    Some(format!(
        "{in_sync} of {desired} copies are in sync{write_requirement}: {}",
        describe_unusable(cache, volume)
    ))
}

/// The reason why a volume cannot be expanded to `bytes`. An expansion request cannot be withdrawn.
pub(in crate::volumes::volume_drivers) fn space_shortage(
    cache: &Cache,
    volume: &ReplicatedVolume,
    bytes: u64,
) -> Option<String> {
    let growth = bytes.saturating_sub(volume.spec.bytes);
    let mut reachable =
        volume.spec.members().filter(|copy| is_node_available(cache, &copy.node_name));
    let short = reachable.find(|copy| free_space(cache, &copy.node_name, &copy.disk) < growth)?;
    Some(format!("on {}: not enough free space to grow by {}", short.node_name, quantity(growth)))
}

/// Describes each unusable replica.
fn describe_unusable(cache: &Cache, volume: &ReplicatedVolume) -> String {
    let problems: Vec<String> =
        volume.spec.members().filter_map(|copy| describe_problem(cache, volume, copy)).collect();
    if problems.is_empty() {
        "no replacement copy has been placed yet".to_owned()
    } else {
        problems.join("; ")
    }
}

/// Describes why a replica cannot be used, if it cannot.
fn describe_problem(cache: &Cache, volume: &ReplicatedVolume, copy: &CopyOrder) -> Option<String> {
    let node = &copy.node_name;
    let message = &volume.status.copy(copy.id).message;
    let state = match ReplicaHealth::from_status(volume, copy) {
        ReplicaHealth::InSync if !is_ready(cache, node) => {
            "is in sync, but its machine is not Ready"
        }
        _ if !is_ready(cache, node) => "is stale, and its machine is not Ready",
        ReplicaHealth::InSync | ReplicaHealth::Erasing => return None,
        ReplicaHealth::Lost => "is lost",
        _ if !message.is_empty() => {
            return Some(format!("the copy on {node} is failing ({message})"));
        }
        ReplicaHealth::Syncing => "is catching up",
        ReplicaHealth::Stale => "is stale",
        ReplicaHealth::New | ReplicaHealth::Refused => "is being created",
    };
    Some(format!("the copy on {node} {state}"))
}

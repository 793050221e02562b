//! PVC conditions that report the health of a replicated volume.

use std::time::Duration;

use podium_types::Now;
use podium_types::kinds::podium::replicated_volume::health::{CopyStanding, VolumeHealth};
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

fn standing(cache: &Cache, volume: &ReplicatedVolume) -> VolumeHealth {
    VolumeHealth::of(volume, |node| is_ready(cache, node))
}

fn is_ready(cache: &Cache, node: &str) -> bool {
    cache.node(node).is_some_and(|it| filter::ready(it))
}

/// The reason why no node can open the volume, if so.
pub(in crate::volumes::volume_drivers) fn closed(
    cache: &Cache,
    volume: &ReplicatedVolume,
) -> Option<String> {
    if let Some(reason) = volume.describe_suspension() {
        return Some(reason);
    }
    (standing(cache, volume) == VolumeHealth::Closed).then(|| {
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
    if standing(cache, volume) != VolumeHealth::Degraded {
        return None;
    }
    let fresh = volume.spec.members().filter(|it| !volume.is_in_sync(it.id)).filter_map(|copy| {
        let since = volume.status.copy(copy.id).lag.since.as_ref()?.0;
        remaining_delay(GRACE_PERIOD, since, now)
            .filter(|_| is_node_available(cache, &copy.node_name))
    });
    let fresh: Vec<Duration> = fresh.collect();
    let in_sync = volume.in_sync().filter(|it| is_ready(cache, &it.node_name)).count();
    let wanted = volume.spec.replicas as usize;
    if in_sync + fresh.len() >= wanted {
        fresh.into_iter().for_each(|rest| plan.wake(rest));
        return None;
    }
    let effect = match volume.min_in_sync() {
        minimum if in_sync < minimum => format!(", and writes need {minimum} (minInSyncCopies)"),
        _ => String::new(),
    };
    Some(format!(
        "{in_sync} of {wanted} copies are in sync{effect}: {}",
        describe_unusable(cache, volume)
    ))
}

/// The reason why a volume cannot be expanded to `bytes`. An expansion request cannot be withdrawn.
pub(in crate::volumes::volume_drivers) fn space_shortage(
    cache: &Cache,
    volume: &ReplicatedVolume,
    bytes: u64,
) -> Option<String> {
    let more = bytes.saturating_sub(volume.spec.bytes);
    let mut reachable =
        volume.spec.members().filter(|copy| is_node_available(cache, &copy.node_name));
    let short = reachable.find(|it| free_space(cache, &it.node_name, &it.disk) < more)?;
    Some(format!("on {}: not enough free space to grow by {}", short.node_name, quantity(more)))
}

/// Describes each unusable replica.
fn describe_unusable(cache: &Cache, volume: &ReplicatedVolume) -> String {
    let about = |copy: &CopyOrder| {
        let (node, message) = (&copy.node_name, &volume.status.copy(copy.id).message);
        let is = match CopyStanding::of(volume, copy) {
            CopyStanding::InSync if !is_ready(cache, node) => {
                "is in sync, but its machine is not Ready"
            }
            _ if !is_ready(cache, node) => "is stale, and its machine is not Ready",
            CopyStanding::InSync | CopyStanding::Erasing => return None,
            CopyStanding::Lost => "is lost",
            _ if !message.is_empty() => {
                return Some(format!("the copy on {node} is failing ({message})"));
            }
            CopyStanding::Syncing => "is catching up",
            CopyStanding::Stale => "is stale",
            CopyStanding::New | CopyStanding::Refused => "is being created",
        };
        Some(format!("the copy on {node} {is}"))
    };
    let all: Vec<String> = volume.spec.members().filter_map(about).collect();
    if all.is_empty() {
        "no replacement copy has been placed yet".to_owned()
    } else {
        all.join("; ")
    }
}

//! The order in which pods stop when the machine shuts down (compare the kubelet's graceful node shutdown).
//!
//! A CSI volume may depend on pods of the same node: its driver, `iscsid` or a storage server. If the node has such
//! volumes, their pods stop first, the drivers unmount them, and only then do the privileged and critical pods stop.
//! Otherwise all pods stop at once.

use std::collections::BTreeSet;
use std::time::Duration;

use podium_pod_lifecycle::eviction::is_critical;
use podium_types::k8s::api::core::v1::Pod;
use tokio::time::Instant;

use crate::host::Host;
use crate::interface::PodRef;
use crate::pods::Pods;

/// Time for a pod's teardown after its grace period.
const SLACK: Duration = Duration::from_secs(10);
/// Time for a pod with a CSI volume to be killed after its grace period. One that hangs on its volume keeps it.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for the drivers to unmount all volumes. As much again is reserved for the other steps.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(10);

/// Stops all pods, with grace periods that end within `limit`. Returns those that have not stopped shortly after it.
pub(crate) async fn stop_pods(host: &Host, pods: &Pods, limit: Duration) -> Vec<PodRef> {
    let began = Instant::now();
    let remaining = || limit.saturating_sub(began.elapsed());
    let stop = |limit: Duration, is_selected: &dyn Fn(&Pod) -> bool| {
        pods.decide(|node, now, out| node.stop(now, limit, is_selected, out));
    };
    let user_uids = host.volume_manager.list_csi_users();
    let is_user = |pod: &Pod| user_uids.contains(&PodRef::from_pod(pod).uid);
    let is_kept = |pod: &Pod| !user_uids.is_empty() && !is_user(pod) && may_serve_volumes(pod);
    let unmount_timeout = UNMOUNT_TIMEOUT.min(limit.checked_div(6).unwrap_or_default());
    let user_limit = limit.saturating_sub(unmount_timeout.saturating_mul(2));
    stop(user_limit, &is_user);
    stop(limit, &|pod| !is_user(pod) && !is_kept(pod));
    host.volume_manager.stop();
    if !user_uids.is_empty() {
        let user_timeout = user_limit.saturating_add(KILL_TIMEOUT.min(unmount_timeout));
        let running = pods.wait_until_stopped(user_timeout, is_user).await;
        let running_uids = BTreeSet::from_iter(running.into_iter().map(|pod| pod.uid));
        let stopped_uids = user_uids.difference(&running_uids).cloned().collect();
        let unmount = host.volume_manager.unmount_csi_volumes(&stopped_uids);
        if tokio::time::timeout(unmount_timeout, unmount).await.is_err() {
            tracing::warn!("CSI volumes were not unmounted in time; stopping their drivers");
        }
        stop(remaining(), &is_kept);
    }
    pods.wait_until_stopped(remaining().saturating_add(SLACK), |_| true).await
}

/// A CSI node plugin must be privileged to propagate its mounts.
fn may_serve_volumes(pod: &Pod) -> bool {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let mut contexts = containers.filter_map(|container| container.security_context.as_ref());
    is_critical(pod) || contexts.any(|context| context.privileged == Some(true))
}

//! Stops Raft's periodic timer (ticks) while the cluster has only one member.
//!
//! On a leader, openraft runs a timer that sends the heartbeats. A sole member that leads does not need it, because it
//! is always a quorum. Its ticks are stopped, so an idle single-machine cluster stays idle. They resume as soon as the
//! effective membership includes another member, before that member can learn of it.

use std::sync::Weak;

use openraft::AsyncRuntime;
use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftServerMetrics;

use super::Core;
use crate::consensus::TypeConfig;
use crate::member::MemberId;

/// Enables openraft's timer ticks only while they are needed. Runs until Raft stops.
pub(super) async fn tick_when_needed<R: AsyncRuntime>(core: Weak<Core<R>>) {
    let Some(mut metrics) = core.upgrade().map(|core| core.raft.server_metrics()) else { return };
    loop {
        let needed = needs_ticks(&metrics.borrow_watched());
        let Some(core) = core.upgrade() else { return };
        core.raft.runtime_config().tick(needed);
        drop(core);
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

fn needs_ticks<R: AsyncRuntime>(metrics: &RaftServerMetrics<TypeConfig<R>>) -> bool {
    let alone = |own: MemberId| {
        let mut members = metrics.membership_config.nodes().map(|(id, _)| *id);
        members.next() == Some(own) && members.next().is_none()
    };
    !(metrics.state.is_leader() && alone(metrics.id))
}

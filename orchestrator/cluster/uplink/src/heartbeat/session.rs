//! A node's heartbeat session with one voter.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use podium_controllers::machines::node_health::Heartbeat;
use podium_peer::frame::{self, FrameError};
use tokio::io::split;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::datagram::{DatagramSender, MACHINES_MIN};
use super::{FRAME_BYTES, HeartbeatAck, HeartbeatDialer, HeartbeatMessage, HeartbeatTable};
use crate::transport::Session;

/// Sends heartbeats to one voter, reconnecting as needed.
pub(super) async fn send_to_voter(
    table: Arc<HeartbeatTable>,
    dialer: Arc<dyn HeartbeatDialer>,
    voter: String,
    mut heartbeats: watch::Receiver<Option<Heartbeat>>,
) {
    loop {
        let ended = match dialer.dial(voter.clone()).await {
            Ok(session) => {
                run_session(session, &table, &*dialer, &voter, &mut heartbeats).await.to_string()
            }
            Err(error) => error.to_string(),
        };
        tracing::debug!(voter, reason = ended, "the heartbeat session to a voter failed");
        sleep(table.timings.heartbeat_interval).await;
    }
}

/// Sends heartbeats and the programmed revision of the Service rules without waiting for acknowledgements. Returns when
/// the voter stops responding.
async fn run_session(
    session: Box<dyn Session>,
    table: &HeartbeatTable,
    dialer: &dyn HeartbeatDialer,
    voter: &str,
    heartbeats: &mut watch::Receiver<Option<Heartbeat>>,
) -> FrameError {
    let time_limit = table.timings.heartbeat_timeout;
    let (mut incoming, mut outgoing) = split(session);
    // Whether a heartbeat on the connection is unanswered.
    let awaits_ack = watch::Sender::new(false);
    let send = async {
        let mut negotiation = pin!(negotiate(table, dialer, voter).fuse());
        let mut datagram_sender = None;
        let mut drain_reports = table.progress.reporter();
        heartbeats.mark_changed();
        loop {
            // In a large cluster, the drain status is sent only together with a heartbeat.
            let reports_drain_at_once = table.progress.heartbeat_stride() == 1;
            let (mut pending_heartbeat, drain_status) = tokio::select! {
                changed = heartbeats.changed() => match changed {
                    Ok(()) => (heartbeats.borrow_and_update().clone(), drain_reports.now()),
                    Err(_) => return FrameError::Closed,
                },
                drain_status = drain_reports.next(), if reports_drain_at_once => (None, Some(drain_status)),
                sender = &mut negotiation, if table.progress.machines() >= MACHINES_MIN => {
                    datagram_sender = sender;
                    continue;
                }
            };
            // A heartbeat that the voter has acknowledged over UDP is not sent on the connection.
            if let (Some(sender), Some(heartbeat)) = (&mut datagram_sender, &pending_heartbeat)
                && sender.send(heartbeat.ready).await
            {
                table.record_contact(voter);
                pending_heartbeat = None;
            }
            if pending_heartbeat.is_some() {
                awaits_ack.send_if_modified(|waits| !std::mem::replace(waits, true));
            }
            for message in
                [drain_status.map(HeartbeatMessage::Services), pending_heartbeat.map(to_message)]
                    .into_iter()
                    .flatten()
            {
                if let Err(error) = frame::send(&mut outgoing, &message, time_limit).await {
                    return error;
                }
            }
        }
    };
    let receive = async {
        loop {
            match frame::receive::<HeartbeatAck>(
                &mut incoming,
                FRAME_BYTES,
                table.timings.congested_timeout,
            )
            .await
            {
                Ok(HeartbeatAck::V1) => {
                    table.record_contact(voter);
                    awaits_ack.send_replace(false);
                }
                Ok(HeartbeatAck::Services { everywhere }) => {
                    table.progress.record_cluster_revision(everywhere);
                }
                Err(error) => return error,
            }
        }
    };
    tokio::select! {
        error = send => error,
        error = receive => error,
        () = wait_for_timeout(awaits_ack.subscribe(), time_limit) => FrameError::Slow(time_limit),
    }
}

async fn negotiate(
    table: &HeartbeatTable,
    dialer: &dyn HeartbeatDialer,
    voter: &str,
) -> Option<DatagramSender> {
    let address = dialer.find_address(voter)?;
    let session = dialer.dial(voter.to_owned()).await.ok()?;
    DatagramSender::negotiate(session, address, table.timings).await.ok()
}

/// Returns when the flag has been set for this long without a change.
async fn wait_for_timeout(mut is_waiting: watch::Receiver<bool>, time_limit: Duration) {
    while is_waiting.wait_for(|waits| *waits).await.is_ok()
        && timeout(time_limit, is_waiting.changed()).await.is_ok()
    {}
}

pub(super) fn to_message(beat: Heartbeat) -> HeartbeatMessage {
    let millis = |age: Duration| u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
    let hears = beat.peer_contact_ages.into_iter().map(|(name, age)| (name, millis(age))).collect();
    HeartbeatMessage::V1 { ready: beat.ready, hears }
}

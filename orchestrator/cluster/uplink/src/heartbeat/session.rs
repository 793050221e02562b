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
    board: Arc<HeartbeatTable>,
    reach: Arc<dyn HeartbeatDialer>,
    voter: String,
    mut heartbeats: watch::Receiver<Option<Heartbeat>>,
) {
    loop {
        let ended = match reach.reach(voter.clone()).await {
            Ok(session) => {
                run_session(session, &board, &*reach, &voter, &mut heartbeats).await.to_string()
            }
            Err(reason) => reason,
        };
        tracing::debug!(voter, reason = ended, "the heartbeat session to a voter failed");
        sleep(board.timings.beat).await;
    }
}

/// Sends heartbeats and the programmed revision of the Service rules without waiting for acknowledgements. Returns when the voter stops
/// responding.
async fn run_session(
    session: Box<dyn Session>,
    board: &HeartbeatTable,
    reach: &dyn HeartbeatDialer,
    voter: &str,
    heartbeats: &mut watch::Receiver<Option<Heartbeat>>,
) -> FrameError {
    let time_limit = board.timings.silence;
    let (mut incoming, mut outgoing) = split(session);
    // Whether a heartbeat on the connection is unanswered.
    let is_waiting = watch::Sender::new(false);
    let send = async {
        let (mut negotiation, mut datagrams) = (pin!(negotiate(board, reach, voter).fuse()), None);
        let mut progress = board.progress.news();
        heartbeats.mark_changed();
        loop {
            let is_prompt = board.progress.beats_apart() == 1;
            let (mut beat, standing) = tokio::select! {
                changed = heartbeats.changed() => match changed {
                    Ok(()) => (heartbeats.borrow_and_update().clone(), progress.now()),
                    Err(_) => return FrameError::Closed,
                },
                standing = progress.next(), if is_prompt => (None, Some(standing)),
                sender = &mut negotiation, if board.progress.machines() >= MACHINES_MIN => {
                    datagrams = sender;
                    continue;
                }
            };
            if let (Some(sender), Some(heartbeat)) = (&mut datagrams, &beat)
                && sender.send(heartbeat.ready).await
            {
                board.hear(voter);
                beat = None;
            }
            if beat.is_some() {
                is_waiting.send_if_modified(|waits| !std::mem::replace(waits, true));
            }
            for message in [standing.map(HeartbeatMessage::Services), beat.map(to_message)]
                .into_iter()
                .flatten()
            {
                if let Err(error) = frame::send(&mut outgoing, &message, time_limit).await {
                    return error;
                }
            }
        }
    };
    let hear = async {
        loop {
            match frame::receive::<HeartbeatAck>(&mut incoming, FRAME_BYTES, board.timings.jam)
                .await
            {
                Ok(HeartbeatAck::V1) => {
                    board.hear(voter);
                    is_waiting.send_replace(false);
                }
                Ok(HeartbeatAck::Services { everywhere }) => {
                    board.progress.record_cluster_revision(everywhere);
                }
                Err(error) => return error,
            }
        }
    };
    tokio::select! {
        error = send => error,
        error = hear => error,
        () = wait_for_timeout(is_waiting.subscribe(), time_limit) => FrameError::Slow(time_limit),
    }
}

async fn negotiate(
    board: &HeartbeatTable,
    reach: &dyn HeartbeatDialer,
    voter: &str,
) -> Option<DatagramSender> {
    let address = reach.find_address(voter)?;
    let session = reach.reach(voter.to_owned()).await.ok()?;
    DatagramSender::negotiate(session, address, board.timings).await.ok()
}

/// Returns when the flag has been set for this long without a change.
async fn wait_for_timeout(mut is_waiting: watch::Receiver<bool>, time_limit: Duration) {
    while is_waiting.wait_for(|waits| *waits).await.is_ok()
        && timeout(time_limit, is_waiting.changed()).await.is_ok()
    {}
}

pub(super) fn to_message(beat: Heartbeat) -> HeartbeatMessage {
    let millis = |age: Duration| u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
    let hears = beat.hears.into_iter().map(|(name, age)| (name, millis(age))).collect();
    HeartbeatMessage::V1 { ready: beat.ready, hears }
}

//! Crash log replication (comparable to netconsole): streams this machine's kernel log to two peers, so that it can be
//! read after the machine dies.
//!
//! ```text
//! kernel log ── replicator ── podium-record/1 ──► receiver ── /var/lib/podium/recorder/of/<machine>
//! ```
//!
//! The kernel ring buffer is the only queue: a new session starts with the buffered lines that the peer lacks. Each
//! batch is acknowledged once it is stored and the rate limit of [`receiver`] allows. This process's own output is
//! replicated too, so the module never logs per batch.

mod kernel_log;
mod receiver;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use podium_init::flight_recorder::kmsg::Line;
use podium_init::flight_recorder::{self, FOLDER};
use podium_init::protocol::Status as MachineStatus;
use podium_node_common::peer_session;
use podium_peer::frame::{self, FrameError};
use podium_peer::{Peers, Protocol};
use podium_uplink::machine_directory::MachineDirectory;
use podium_uplink::worker::Session;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt as _;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

pub use kernel_log::KernelLog;
pub use receiver::PeerLogs;

/// The number of peers that store a machine's log. It is two because one of them may fail together with the machine.
const REPLICAS: usize = 2;
/// Frame size limit; larger than a batch that includes the longest line.
const FRAME_BYTES: usize = 64 * 1024;
/// Timeout for sending a frame or receiving an expected one.
const FRAME_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before retrying an unreachable peer.
const RECONNECT_DELAY: Duration = Duration::from_secs(10);
/// Delay before retrying a peer that refused to store the log.
const REFUSAL_BACKOFF: Duration = Duration::from_secs(600);

/// A message from the sending machine. The order of variants and fields defines the wire format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum LogMessage {
    /// Identifies the boot. Sent first.
    Boot(Boot),
    /// Log lines, in order.
    Lines(Vec<Line>),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Boot {
    id: String,
    version: String,
    kernel: String,
    /// The previous boot's ID and the reason it ended.
    before: Option<(String, String)>,
}

/// The response to each message. The order of variants and fields defines the wire format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum LogAck {
    /// All lines up to this timestamp are stored.
    Kept { until: Option<Duration> },
    /// The receiver cannot store the log. This ends the session.
    Refused { why: String },
}

/// The reason why a session with a peer has ended.
#[derive(Debug, thiserror::Error)]
enum SessionError {
    #[error(transparent)]
    KernelLog(#[from] std::io::Error),
    #[error("{0}")]
    Connect(peer_session::OpenError),
    #[error(transparent)]
    Frame(#[from] FrameError),
}

/// Returns the machines that may store a machine's crash log, in order of preference; the first two that accept it are
/// used. They are the machines that follow it in name order, wrapping around, which spreads the load evenly.
pub fn replica_candidates<'a>(
    machine: &'a str,
    machines: &'a MachineDirectory,
) -> impl Iterator<Item = &'a str> {
    let after = machines.range::<str, _>((Bound::Excluded(machine), Bound::Unbounded));
    let before = machines.range::<str, _>((Bound::Unbounded, Bound::Excluded(machine)));
    let others = after.chain(before).filter(|(_, entry)| !entry.key.is_empty());
    others.map(|(name, _)| name.as_str())
}

/// Replicates this machine's log to its peers.
#[derive(Clone)]
pub struct CrashLogReplicator {
    /// This machine's name.
    pub name: String,
    /// The connections to the other machines.
    pub peers: Arc<Peers>,
    /// The list of cluster machines, with their keys.
    pub machines: watch::Receiver<MachineDirectory>,
}

impl CrashLogReplicator {
    /// Replicates this boot's log to two peers. Never returns.
    pub fn run(mut self, machine: MachineStatus) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let boot = Arc::new(describe_boot(machine).await);
            // The peers that have refused to store the log. A session task ends only then, and returns the name of its
            // peer.
            let mut refused = BTreeSet::new();
            let mut sessions: BTreeMap<String, AbortHandle> = BTreeMap::new();
            let mut tasks = JoinSet::new();
            loop {
                let wanted = self.choose_peers(&refused);
                sessions.retain(|name, session| {
                    let is_wanted = wanted.contains(name);
                    if !is_wanted {
                        session.abort();
                    }
                    is_wanted
                });
                for name in wanted {
                    sessions.entry(name.clone()).or_insert_with(|| {
                        let (replicator, boot) = (self.clone(), Arc::clone(&boot));
                        tasks.spawn(async move {
                            replicator.replicate_to(&name, &boot).await;
                            name
                        })
                    });
                }
                tokio::select! {
                    Ok(()) = self.machines.changed() => {}
                    Some(ended) = tasks.join_next() => {
                        // An error means that the session was cancelled as no longer needed.
                        if let Ok(name) = ended {
                            sessions.remove(&name);
                            refused.insert(name);
                        }
                    }
                    () = sleep(REFUSAL_BACKOFF) => refused.clear(),
                }
            }
        })
    }

    fn choose_peers(&mut self, refused: &BTreeSet<String>) -> BTreeSet<String> {
        let machines = self.machines.borrow_and_update();
        let candidates =
            replica_candidates(&self.name, &machines).filter(|name| !refused.contains(*name));
        candidates.take(REPLICAS).map(str::to_owned).collect()
    }

    /// Streams the log to one peer, reconnecting as needed, until the peer refuses to store it.
    async fn replicate_to(&self, peer: &str, boot: &Boot) {
        loop {
            match self.run_session(peer, boot).await {
                Ok(reason) => {
                    return tracing::info!(
                        keeper = peer,
                        "peer refused to store this machine's crash log: {reason}"
                    );
                }
                Err(error) => tracing::debug!(
                    keeper = peer,
                    error = error.to_string(),
                    "cannot send the crash log to peer"
                ),
            }
            sleep(RECONNECT_DELAY).await;
        }
    }

    /// Streams the log over one connection. Returns the peer's reason if it refuses to store the log.
    async fn run_session(&self, peer: &str, boot: &Boot) -> Result<String, SessionError> {
        let log = KernelLog::open()?;
        let session = peer_session::open(&self.peers, &self.machines, peer, Protocol::Record).await;
        Ok(stream_log(session.map_err(SessionError::Connect)?, boot, log).await?)
    }
}

/// Collects metadata about the current and previous boots.
async fn describe_boot(machine: MachineStatus) -> Boot {
    let MachineStatus { boot_id: id, version, kernel, .. } = machine;
    let current_id = id.clone();
    let previous = podium_tasks::spawn_blocking(move || {
        let mut boots = flight_recorder::boots(Path::new(FOLDER)).into_iter();
        let previous = boots.find(|boot| boot.about.boot != current_id);
        previous.map(|boot| (boot.about.boot.clone(), boot.cause()))
    });
    Boot { id, version, kernel, before: previous.await.unwrap_or_default() }
}

/// Streams the lines that the peer lacks. Returns the peer's reason if it refuses them.
async fn stream_log(
    mut session: impl Session,
    boot: &Boot,
    mut log: KernelLog,
) -> Result<String, FrameError> {
    frame::send(&mut session, &LogMessage::Boot(boot.clone()), FRAME_TIMEOUT).await?;
    let stored_until = match frame::receive(&mut session, FRAME_BYTES, FRAME_TIMEOUT).await? {
        LogAck::Kept { until } => until,
        LogAck::Refused { why } => return Ok(why),
    };
    loop {
        let mut lines = tokio::select! {
            lines = log.lines() => lines?,
            // The peer never sends unsolicited data, so it has disconnected.
            _ = session.read_u8() => return Err(FrameError::Closed),
        };
        lines.retain(|line| stored_until.is_none_or(|stored_until| line.at > stored_until));
        if lines.is_empty() {
            continue;
        }
        frame::send(&mut session, &LogMessage::Lines(lines), FRAME_TIMEOUT).await?;
        match frame::receive(&mut session, FRAME_BYTES, FRAME_TIMEOUT).await? {
            LogAck::Kept { .. } => {}
            LogAck::Refused { why } => return Ok(why),
        }
    }
}

#[cfg(test)]
mod tests;

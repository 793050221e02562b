//! What this machine says goes to two others, so that the last words of a dead one can be read.
//!
//! ```text
//!  kernel's log ── LastWords ── podium-record/1 ──► Copies ── /var/lib/podium/recorder/of/<machine>
//! ```
//!
//! The kernel's log is all that waits: a new session begins with whatever it still has and the other machine does not. Each part is
//! answered when it is kept, and no sooner than [`receiver`] wants more. This program's own words are among what is said, so nothing here
//! speaks of single parts.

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

/// One of them may be lost together with the machine.
const KEEPERS: usize = 2;
/// More than a part with the longest line.
const FRAME_BYTES: usize = 64 * 1024;
/// How long the other end may take for what it owes.
const PATIENCE: Duration = Duration::from_secs(30);
/// Until a machine that is not there is tried again.
const PAUSE: Duration = Duration::from_secs(10);
/// Until one that has refused is asked again.
const FORGIVENESS: Duration = Duration::from_secs(600);

/// What a machine says of itself. The order of variants and fields is the format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum LogMessage {
    /// Which boot it is about. Comes first.
    Boot(Boot),
    /// What was said, in order.
    Lines(Vec<Line>),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Boot {
    id: String,
    version: String,
    kernel: String,
    /// The id of the boot before it, and how that ended.
    before: Option<(String, String)>,
}

/// The answer to each. The order of variants and fields is the format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum LogAck {
    /// What was said up to then is kept.
    Kept { until: Option<Duration> },
    /// It cannot be kept here. Nothing comes after it.
    Refused { why: String },
}

/// Who keeps the words of a machine: of these the first two that can. They are the others in the order of their names, from its own
/// name on, so that each keeps as much as the next.
pub fn keepers<'a>(of: &'a str, machines: &'a MachineDirectory) -> impl Iterator<Item = &'a str> {
    let after = machines.range::<str, _>((Bound::Excluded(of), Bound::Unbounded));
    let before = machines.range::<str, _>((Bound::Unbounded, Bound::Excluded(of)));
    let others = after.chain(before).filter(|(_, entry)| !entry.key.is_empty());
    others.map(|(name, _)| name.as_str())
}

/// This machine, and the way to the others.
#[derive(Clone)]
pub struct CrashLogReplicator {
    /// Its name.
    pub name: String,
    /// The other machines.
    pub peers: Arc<Peers>,
    /// Their keys.
    pub machines: watch::Receiver<MachineDirectory>,
}

impl CrashLogReplicator {
    /// Tells two others all that is said in this boot; never returns.
    pub fn run(mut self, machine: MachineStatus) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let boot = Arc::new(this_boot(machine).await);
            let mut refused = BTreeSet::new();
            let mut sessions: BTreeMap<String, AbortHandle> = BTreeMap::new();
            let mut tasks = JoinSet::new();
            loop {
                let wanted = self.wanted(&refused);
                sessions.retain(|name, session| {
                    let stays = wanted.contains(name);
                    if !stays {
                        session.abort();
                    }
                    stays
                });
                for name in wanted {
                    sessions.entry(name.clone()).or_insert_with(|| {
                        let (me, boot) = (self.clone(), Arc::clone(&boot));
                        tasks.spawn(async move {
                            me.tell(&name, &boot).await;
                            name
                        })
                    });
                }
                tokio::select! {
                    Ok(()) = self.machines.changed() => {}
                    Some(ended) = tasks.join_next() => {
                        // Otherwise it was not wanted any more.
                        if let Ok(name) = ended {
                            sessions.remove(&name);
                            refused.insert(name);
                        }
                    }
                    () = sleep(FORGIVENESS) => refused.clear(),
                }
            }
        })
    }

    fn wanted(&mut self, refused: &BTreeSet<String>) -> BTreeSet<String> {
        let machines = self.machines.borrow_and_update();
        let able = keepers(&self.name, &machines).filter(|name| !refused.contains(*name));
        able.take(KEEPERS).map(str::to_owned).collect()
    }

    /// Tells one machine, over one session after the other, until it refuses.
    async fn tell(&self, keeper: &str, boot: &Boot) {
        loop {
            let told = async {
                let opened =
                    peer_session::open(&self.peers, &self.machines, keeper, Protocol::Record);
                let log = KernelLog::open().map_err(|error| error.to_string())?;
                tell_on(opened.await?, boot, log).await.map_err(|error| error.to_string())
            };
            match told.await {
                Ok(why) => {
                    return tracing::info!(keeper, "does not keep this machine's words: {why}");
                }
                Err(error) => tracing::debug!(keeper, error, "does not hear this machine's words"),
            }
            sleep(PAUSE).await;
        }
    }
}

/// What is known of this boot and the one before it.
async fn this_boot(machine: MachineStatus) -> Boot {
    let MachineStatus { boot_id: id, version, kernel, .. } = machine;
    let this = id.clone();
    let before = tokio::task::spawn_blocking(move || {
        let mut boots = flight_recorder::boots(Path::new(FOLDER)).into_iter();
        let before = boots.find(|boot| boot.about.boot != this);
        before.map(|boot| (boot.about.boot.clone(), boot.cause()))
    });
    Boot { id, version, kernel, before: before.await.unwrap_or_default() }
}

/// Tells all that the log has and the other machine does not; returns why that machine does not keep it.
async fn tell_on(
    mut session: impl Session,
    boot: &Boot,
    mut log: KernelLog,
) -> Result<String, FrameError> {
    frame::say(&mut session, &LogMessage::Boot(boot.clone()), PATIENCE).await?;
    let kept = match frame::hear(&mut session, FRAME_BYTES, PATIENCE).await? {
        LogAck::Kept { until } => until,
        LogAck::Refused { why } => return Ok(why),
    };
    loop {
        let mut lines = tokio::select! {
            lines = log.lines() => lines?,
            // It says nothing unasked: it is gone.
            _ = session.read_u8() => return Err(FrameError::Closed),
        };
        lines.retain(|line| kept.is_none_or(|kept| line.at > kept));
        if lines.is_empty() {
            continue;
        }
        frame::say(&mut session, &LogMessage::Lines(lines), PATIENCE).await?;
        match frame::hear(&mut session, FRAME_BYTES, PATIENCE).await? {
            LogAck::Kept { .. } => {}
            LogAck::Refused { why } => return Ok(why),
        }
    }
}

#[cfg(test)]
mod tests;

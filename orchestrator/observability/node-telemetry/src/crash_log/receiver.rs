//! Crash log receiver: stores other machines' logs, with bounded disk usage and a rate limit.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use podium_init::flight_recorder::kmsg::Line;
use podium_init::flight_recorder::{BootInfo, Writer, record_shutdown};
use podium_peer::frame::{self, FrameError};
use podium_tasks::spawn_blocking;
use podium_types::time::InstantExt as _;
use podium_uplink::machine_directory::MachineDirectory;
use podium_uplink::worker::Session;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::{Boot, FRAME_BYTES, FRAME_TIMEOUT, LogAck, LogMessage, REPLICAS, replica_candidates};

/// Number of boots whose logs are kept per machine: enough to still see a crash after two restart attempts.
const BOOTS: usize = 3;
/// Maximum number of machines whose logs are kept. Normally there are two; more when machines are added or other
/// receivers refuse.
const MACHINES_MAX: usize = 8;
/// Rate limit for receiving a machine's log. A boot log still transfers within seconds, and a noisy machine cannot wear
/// out the disk.
const BYTES_PER_SECOND: u32 = 64 * 1024;

/// The crash logs that this machine stores for its peers.
pub struct PeerLogs {
    /// This machine's name.
    pub name: String,
    /// The storage directory, with one subdirectory per peer.
    pub directory: PathBuf,
    /// The list of cluster machines.
    pub machines: watch::Receiver<MachineDirectory>,
}

impl PeerLogs {
    /// Stores the log of the named, already authenticated machine until the session ends.
    pub async fn serve(
        self: &Arc<Self>,
        mut session: impl Session,
        machine: &str,
    ) -> Result<(), FrameError> {
        let LogMessage::Boot(boot) =
            frame::receive(&mut session, FRAME_BYTES, FRAME_TIMEOUT).await?
        else {
            return Err(
                io::Error::other("crash log session did not start with a Boot message").into()
            );
        };
        let (logs, machine) = (Arc::clone(self), machine.to_owned());
        let mut result = run_blocking(move || logs.open_writer(&machine, boot)).await;
        // Each message is acknowledged with the timestamp of the last stored line, or refused if storing it failed.
        loop {
            let writer = match result {
                Ok(writer) => writer,
                Err(error) => {
                    let refused = LogAck::Refused { why: error.to_string() };
                    return frame::send(&mut session, &refused, FRAME_TIMEOUT).await;
                }
            };
            let ack = LogAck::Kept { until: writer.until() };
            frame::send(&mut session, &ack, FRAME_TIMEOUT).await?;
            // No timeout: a machine may log nothing for days.
            let payload = frame::read(&mut session, FRAME_BYTES).await?;
            let LogMessage::Lines(lines) = postcard::from_bytes(&payload)? else {
                return Err(io::Error::other("crash log session sent a second Boot message").into());
            };
            let bytes = u32::try_from(payload.len()).unwrap_or(u32::MAX);
            let delay = Duration::from_secs(bytes.into()).checked_div(BYTES_PER_SECOND);
            let rate_limit_end = Instant::now().saturating_add(delay.unwrap_or_default());
            result = run_blocking(move || write(writer, lines)).await;
            sleep_until(rate_limit_end).await;
        }
    }

    fn open_writer(&self, machine: &str, boot: Boot) -> io::Result<Writer> {
        let root = self.directory.join(machine);
        if !root.exists() {
            self.evict_if_full()?;
        }
        if let Some((previous_boot, cause)) = &boot.before {
            record_shutdown(&root, previous_boot, cause)?;
        }
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let Boot { id, version, kernel, .. } = boot;
        Writer::begin(&root, &BootInfo { boot: id, version, kernel, began: now.as_secs() }, BOOTS)
    }

    /// Deletes one machine's logs if the machine limit is reached.
    fn evict_if_full(&self) -> io::Result<()> {
        let entries = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let stored: Vec<String> =
            entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        if stored.len() < MACHINES_MAX {
            return Ok(());
        }
        let evicted = eviction_candidate(&stored, &self.name, &self.machines.borrow());
        evicted.map_or(Ok(()), |machine| fs::remove_dir_all(self.directory.join(machine)))
    }
}

/// Picks the machine whose logs to delete: one that was removed from the cluster, or else one whose logs are now
/// assigned to other peers.
fn eviction_candidate<'a>(
    stored: &'a [String],
    own_name: &str,
    machines: &MachineDirectory,
) -> Option<&'a String> {
    let is_member = |machine: &&String| machines.contains_key(*machine);
    let is_assigned_here = |machine: &&String| {
        replica_candidates(machine, machines).take(REPLICAS).any(|peer| peer == own_name)
    };
    stored
        .iter()
        .filter(|machine| !is_member(machine) || !is_assigned_here(machine))
        .min_by_key(is_member)
}

fn write(mut writer: Writer, lines: Vec<Line>) -> io::Result<Writer> {
    for mut line in lines {
        // Strip control characters, because the log is displayed in terminals.
        line.text.retain(|character| !character.is_control());
        writer.line(&line)?;
    }
    Ok(writer)
}

/// Runs disk I/O on a blocking thread.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work).await.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use super::*;
    use podium_uplink::machine_directory::Entry;

    #[test]
    fn eviction_prefers_removed_or_reassigned_machines() {
        let entry = |name: &str| (name.to_owned(), Entry { key: vec![1], ..Entry::default() });
        let machines: MachineDirectory = ["n1", "n2", "n3", "n4", "n5"].map(entry).into();
        let kept = |names: &[&str]| names.iter().copied().map(str::to_owned).collect::<Vec<_>>();
        // n4 stores the logs of n2 and n3.
        assert_eq!(eviction_candidate(&kept(&["n2", "n3"]), "n4", &machines), None);
        let others = kept(&["n2", "n1", "n3"]);
        assert_eq!(eviction_candidate(&others, "n4", &machines), Some(&others[1]));
        let gone = kept(&["n1", "n3", "n30"]);
        assert_eq!(eviction_candidate(&gone, "n4", &machines), Some(&gone[2]));
    }
}

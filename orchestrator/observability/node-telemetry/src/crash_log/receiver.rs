//! Keeping what other machines say, in bounded room and no faster than it is worth.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use podium_init::flight_recorder::kmsg::Line;
use podium_init::flight_recorder::{BootInfo, Writer, note_end};
use podium_peer::frame::{self, FrameError};
use podium_types::time::InstantExt as _;
use podium_uplink::machine_directory::MachineDirectory;
use podium_uplink::worker::Session;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};

use super::{Boot, FRAME_BYTES, KEEPERS, LogAck, LogMessage, PATIENCE, keepers};

/// Enough to see a machine's death behind two attempts to start it again.
const BOOTS: usize = 3;
/// Each machine keeps two others; more come when machines are added, or cannot keep what they should.
const MACHINES_MAX: usize = 8;
/// A machine that boots is heard out within seconds, and one that never stops talking does not wear the disk out.
const BYTES_PER_SECOND: u32 = 64 * 1024;

/// What this machine keeps of others.
pub struct PeerLogs {
    /// This machine's name.
    pub name: String,
    /// A folder for each of the others.
    pub folder: PathBuf,
    /// All machines.
    pub machines: watch::Receiver<MachineDirectory>,
}

impl PeerLogs {
    /// Keeps what the machine of this name says, whose key has been checked, until its session ends.
    pub async fn serve(
        self: &Arc<Self>,
        mut session: impl Session,
        machine: &str,
    ) -> Result<(), FrameError> {
        let LogMessage::Boot(boot) = frame::hear(&mut session, FRAME_BYTES, PATIENCE).await? else {
            return Err(io::Error::other("it does not say which boot it is about").into());
        };
        let (me, of) = (Arc::clone(self), machine.to_owned());
        let mut kept = beside(move || me.begin(&of, boot)).await;
        loop {
            let writer = match kept {
                Ok(writer) => writer,
                Err(error) => {
                    let refused = LogAck::Refused { why: error.to_string() };
                    return frame::say(&mut session, &refused, PATIENCE).await;
                }
            };
            let noted = LogAck::Kept { until: writer.until() };
            frame::say(&mut session, &noted, PATIENCE).await?;
            // No time limit: a machine may have nothing to say for days.
            let said = frame::read(&mut session, FRAME_BYTES).await?;
            let LogMessage::Lines(lines) = postcard::from_bytes(&said)? else {
                return Err(io::Error::other("it begins another boot").into());
            };
            let bytes = u32::try_from(said.len()).unwrap_or(u32::MAX);
            let pause = Duration::from_secs(bytes.into()).checked_div(BYTES_PER_SECOND);
            let due = Instant::now().saturating_add(pause.unwrap_or_default());
            kept = beside(move || write(writer, lines)).await;
            sleep_until(due).await;
        }
    }

    fn begin(&self, machine: &str, boot: Boot) -> io::Result<Writer> {
        let root = self.folder.join(machine);
        if !root.exists() {
            self.make_room()?;
        }
        if let Some((before, why)) = &boot.before {
            note_end(&root, before, why)?;
        }
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let Boot { id, version, kernel, .. } = boot;
        Writer::begin(&root, &BootInfo { boot: id, version, kernel, began: now.as_secs() }, BOOTS)
    }

    /// Forgets a machine, if there are as many as may be.
    fn make_room(&self) -> io::Result<()> {
        let entries = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        let kept: Vec<String> =
            entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        if kept.len() < MACHINES_MAX {
            return Ok(());
        }
        let forgotten = least_wanted(&kept, &self.name, &self.machines.borrow());
        forgotten.map_or(Ok(()), |machine| fs::remove_dir_all(self.folder.join(machine)))
    }
}

/// One that is gone, or else one that others are to keep.
fn least_wanted<'a>(
    kept: &'a [String],
    me: &str,
    machines: &MachineDirectory,
) -> Option<&'a String> {
    let is_there = |of: &&String| machines.contains_key(*of);
    let is_ours = |of: &&String| keepers(of, machines).take(KEEPERS).any(|keeper| keeper == me);
    kept.iter().filter(|of| !is_there(of) || !is_ours(of)).min_by_key(is_there)
}

fn write(mut writer: Writer, lines: Vec<Line>) -> io::Result<Writer> {
    for mut line in lines {
        // Whoever reads it has a terminal.
        line.text.retain(|letter| !letter.is_control());
        writer.line(&line)?;
    }
    Ok(writer)
}

/// Does what a disk may hold up.
async fn beside<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work).await.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use super::*;
    use podium_uplink::machine_directory::Entry;

    #[test]
    fn who_is_gone_or_kept_by_others_makes_room_first() {
        let entry = |name: &str| (name.to_owned(), Entry { key: vec![1], ..Entry::default() });
        let machines: MachineDirectory = ["n1", "n2", "n3", "n4", "n5"].map(entry).into();
        let kept = |names: &[&str]| names.iter().copied().map(str::to_owned).collect::<Vec<_>>();
        // n4 keeps what n2 and n3 say.
        assert_eq!(least_wanted(&kept(&["n2", "n3"]), "n4", &machines), None);
        let others = kept(&["n2", "n1", "n3"]);
        assert_eq!(least_wanted(&others, "n4", &machines), Some(&others[1]));
        let gone = kept(&["n1", "n3", "n30"]);
        assert_eq!(least_wanted(&gone, "n4", &machines), Some(&gone[2]));
    }
}

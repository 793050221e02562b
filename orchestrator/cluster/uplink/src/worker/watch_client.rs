//! Keeps a worker node's cache of API objects up to date, by watching the objects that the node needs on any reachable voter (control-plane
//! machine).

use std::sync::Arc;
use std::time::Duration;

use podium_api::node_watch::{HEARTBEAT_INTERVAL, RETRY};
use podium_bootstrap::MemberList;
use podium_peer::frame;
use podium_store::{
    CacheChange, CacheUpdate, CacheWriter, NewsError, Record, Revision, StoreHandle as _,
    WatchCache,
};

use super::batch_codec::unpack;
use super::resume::{CACHE_BYTES_MIN, reuse_held_pages};
use super::wire::{Change, FRAME_BYTES, STREAM_TIMEOUT, WatchMessage, WorkerRequest};
use super::{Dial, Session};

/// Keeps the watch cache in sync, and returns if the voters were rolled back: the cache then needs replacing.
///
/// While no voter is reachable the cache keeps its contents, so pods keep running. `members`
/// receives Raft membership updates.
pub async fn follow(
    dial: Arc<dyn Dial>,
    mirror: WatchCache,
    mut members: impl FnMut(MemberList) + Send,
) {
    let mut was_answered = true;
    loop {
        let ended = match dial.dial().await {
            Ok(session) => {
                // An older voter closes the session on a request to resume.
                let resumes =
                    std::mem::take(&mut was_answered) && mirror.local().bytes() >= CACHE_BYTES_MIN;
                let request = if resumes { WorkerRequest::Resume } else { WorkerRequest::Follow };
                let mut receive_members = |list| {
                    was_answered = true;
                    members(list);
                };
                match run_session(session, &request, &mirror, &mut receive_members).await {
                    SessionEnd::RolledBack => return,
                    SessionEnd::Failed(reason) => reason,
                }
            }
            Err(reason) => reason,
        };
        tracing::warn!(reason = %ended, "cannot sync cluster state from a voter; pods keep running");
        tokio::time::sleep(RETRY).await;
    }
}

enum SessionEnd {
    Failed(String),
    RolledBack,
}

/// Syncs the watch cache from one voter and returns the reason why the session ended.
async fn run_session(
    mut session: impl Session,
    request: &WorkerRequest,
    mirror: &WatchCache,
    members: &mut (impl FnMut(MemberList) + Send),
) -> SessionEnd {
    if let Err(error) = frame::send(&mut session, request, STREAM_TIMEOUT).await {
        return SessionEnd::Failed(error.to_string());
    }
    let (mut intake, mut time_limit) = (CacheWriter::new(mirror.clone()), STREAM_TIMEOUT);
    let mut earlier: Vec<Change> = Vec::new();
    loop {
        let message: WatchMessage =
            match frame::receive(&mut session, FRAME_BYTES, time_limit).await {
                Ok(message) => message,
                Err(error) => return SessionEnd::Failed(error.to_string()),
            };
        let mut taken = Ok(());
        match message {
            WatchMessage::Members(list) => members(list),
            WatchMessage::Pause { seconds } => {
                time_limit = STREAM_TIMEOUT
                    .saturating_sub(HEARTBEAT_INTERVAL)
                    .saturating_add(Duration::from_secs(seconds.into()));
            }
            WatchMessage::Pages(pages) => {
                match reuse_held_pages(&mut session, &mirror.local(), &pages).await {
                    Ok(records) => earlier.extend(records),
                    Err(error) => return SessionEnd::Failed(error.to_string()),
                }
            }
            WatchMessage::More(changes) => earlier.extend(changes),
            WatchMessage::Packed(packed) => match unpack(&packed) {
                Some(changes) => earlier.extend(changes),
                None => {
                    return SessionEnd::Failed("cannot decompress the voter's message".to_owned());
                }
            },
            WatchMessage::Part(records) => earlier.extend(records.into_iter().map(Change::Put)),
            WatchMessage::Whole { revision } => {
                taken = apply_list(&mut intake, std::mem::take(&mut earlier), Revision(revision));
                // A voter lists after a linearizable read. A list of the same revision may differ only in how objects are trimmed.
                if Revision(revision) < mirror.local().revision() {
                    return SessionEnd::RolledBack;
                }
            }
            WatchMessage::Changes { revision, changes } => {
                let all = std::mem::take(&mut earlier).into_iter().chain(changes);
                let changes = all.map(CacheChange::from).collect();
                taken = intake.take(CacheUpdate::Changes { revision: Revision(revision), changes });
            }
        }
        if let Err(error) = taken {
            return SessionEnd::Failed(error.to_string());
        }
    }
}

fn apply_list(
    intake: &mut CacheWriter,
    all: Vec<Change>,
    revision: Revision,
) -> Result<(), NewsError> {
    let record = |change| match change {
        Change::Put(put) => Ok(Record::from(put)),
        Change::Delete(_) => Err(NewsError::OutOfOrder),
    };
    // A certificate that a pod references is sent twice.
    let mut records = all.into_iter().map(record).collect::<Result<Vec<_>, _>>()?;
    records.sort_by(|one, other| one.key.cmp(&other.key));
    records.dedup_by(|one, other| one.key == other.key);
    intake.take(CacheUpdate::Part(records))?;
    intake.take(CacheUpdate::Whole(revision))
}

#[cfg(test)]
mod tests {
    use podium_store::{HistoryLimits, MemberId};

    use super::*;

    fn build_record(revision: u64) -> Record {
        let (create_revision, mod_revision) = (Revision(1), Revision(revision));
        Record { key: "node".into(), value: "{}".into(), create_revision, mod_revision, version: 1 }
    }

    #[tokio::test]
    async fn only_a_list_of_an_earlier_revision_is_a_rollback() {
        for (revision, is_rollback) in [(4, true), (5, false), (6, false)] {
            let cache = WatchCache::new(MemberId(1), HistoryLimits::default());
            assert!(cache.reset(Revision(5), vec![build_record(2)]));
            let (worker, mut voter) = tokio::io::duplex(4096);
            let list =
                [CacheUpdate::Part(vec![build_record(3)]), CacheUpdate::Whole(Revision(revision))];
            for message in list.map(WatchMessage::from) {
                frame::send(&mut voter, &message, STREAM_TIMEOUT).await.expect("send");
            }
            tokio::io::AsyncWriteExt::shutdown(&mut voter).await.expect("shut down");
            let end = run_session(worker, &WorkerRequest::Follow, &cache, &mut |_| {}).await;
            assert_eq!(matches!(end, SessionEnd::RolledBack), is_rollback, "{revision}");
        }
    }
}

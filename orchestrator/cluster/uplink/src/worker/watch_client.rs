//! Keeps a worker node's cache of API objects up to date, by watching the objects that the node needs on any reachable
//! voter (control-plane machine).

use std::sync::Arc;
use std::time::Duration;

use podium_api::node_watch::{HEARTBEAT_INTERVAL, RETRY};
use podium_bootstrap::MemberList;
use podium_peer::frame::{self, FrameError};
use podium_store::{
    CacheChange, CacheUpdate, CacheUpdateError, CacheWriter, Record, Revision, StoreHandle as _,
    WatchCache,
};

use super::batch_codec::unpack;
use super::resume::{CACHE_BYTES_MIN, reuse_held_pages};
use super::wire::{Change, FRAME_BYTES, STREAM_TIMEOUT, WatchMessage, WorkerRequest};
use super::{Dial, Session};
use crate::transport::DialError;

/// Keeps the watch cache in sync, and returns if the voters were rolled back: the cache then needs replacing.
///
/// While no voter is reachable the cache keeps its contents, so pods keep running. `members`
/// receives Raft membership updates.
pub async fn follow(
    dial: Arc<dyn Dial>,
    cache: WatchCache,
    mut members: impl FnMut(MemberList) + Send,
) {
    let mut may_resume = true;
    loop {
        let ended = match dial.dial().await {
            Ok(session) => {
                // An older voter closes the session on a request to resume, so that is tried only if the previous
                // session got a response.
                let resumes =
                    std::mem::take(&mut may_resume) && cache.local().bytes() >= CACHE_BYTES_MIN;
                let request = if resumes { WorkerRequest::Resume } else { WorkerRequest::Follow };
                let mut receive_members = |list| {
                    may_resume = true;
                    members(list);
                };
                match run_session(session, &request, &cache, &mut receive_members).await {
                    Ok(()) => return,
                    Err(error) => error,
                }
            }
            Err(error) => SyncError::Dial(error),
        };
        tracing::warn!(reason = %ended, "cannot sync cluster state from a voter; pods keep running");
        tokio::time::sleep(RETRY).await;
    }
}

#[derive(Debug, thiserror::Error)]
enum SyncError {
    #[error(transparent)]
    Dial(DialError),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("cannot decompress the voter's message")]
    Decompress,
    #[error(transparent)]
    Cache(#[from] CacheUpdateError),
}

/// Syncs the watch cache from one voter until the session fails. Returns `Ok` only if the voters were rolled back.
async fn run_session(
    mut session: impl Session,
    request: &WorkerRequest,
    cache: &WatchCache,
    members: &mut (impl FnMut(MemberList) + Send),
) -> Result<(), SyncError> {
    frame::send(&mut session, request, STREAM_TIMEOUT).await?;
    let mut writer = CacheWriter::new(cache.clone());
    let mut time_limit = STREAM_TIMEOUT;
    // The changes that belong to the next `Whole` or `Changes` message.
    let mut pending: Vec<Change> = Vec::new();
    loop {
        match frame::receive(&mut session, FRAME_BYTES, time_limit).await? {
            WatchMessage::Members(list) => members(list),
            WatchMessage::Pause { seconds } => {
                time_limit = STREAM_TIMEOUT
                    .saturating_sub(HEARTBEAT_INTERVAL)
                    .saturating_add(Duration::from_secs(seconds.into()));
            }
            WatchMessage::Pages(pages) => {
                let records = reuse_held_pages(&mut session, &cache.local(), &pages).await?;
                pending.extend(records);
            }
            WatchMessage::More(changes) => pending.extend(changes),
            WatchMessage::Packed(packed) => {
                pending.extend(unpack(&packed).ok_or(SyncError::Decompress)?);
            }
            WatchMessage::Part(records) => pending.extend(records.into_iter().map(Change::Put)),
            WatchMessage::Whole { revision } => {
                let applied =
                    apply_list(&mut writer, std::mem::take(&mut pending), Revision(revision));
                // A voter lists after a linearizable read. A list of the same revision may differ only in how objects
                // are trimmed.
                if Revision(revision) < cache.local().revision() {
                    return Ok(());
                }
                applied?;
            }
            WatchMessage::Changes { revision, changes } => {
                let changes = std::mem::take(&mut pending).into_iter().chain(changes);
                let changes = changes.map(CacheChange::from).collect();
                writer.take(CacheUpdate::Changes { revision: Revision(revision), changes })?;
            }
        }
    }
}

/// Replaces the cache's contents with a full list at `revision`. Fails if the list contains a deletion.
fn apply_list(
    writer: &mut CacheWriter,
    changes: Vec<Change>,
    revision: Revision,
) -> Result<(), CacheUpdateError> {
    let to_record = |change| match change {
        Change::Put(put) => Ok(Record::from(put)),
        Change::Delete(_) => Err(CacheUpdateError::OutOfOrder),
    };
    // A certificate that a pod references is sent twice.
    let mut records = changes.into_iter().map(to_record).collect::<Result<Vec<_>, _>>()?;
    records.sort_by(|left, right| left.key.cmp(&right.key));
    records.dedup_by(|left, right| left.key == right.key);
    writer.take(CacheUpdate::Part(records))?;
    writer.take(CacheUpdate::Whole(revision))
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
            assert_eq!(end.is_ok(), is_rollback, "{revision}");
        }
    }
}

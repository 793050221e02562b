//! The node's side: keeps its mirror up to date from whichever voter answers.

use std::sync::Arc;
use std::time::Duration;

use podium_api::node_watch::{REMINDER, RETRY};
use podium_bootstrap::MemberList;
use podium_peer::frame;
use podium_store::{
    CacheChange, CacheUpdate, CacheWriter, NewsError, Record, Revision, WatchCache,
};

use super::batch_codec::unpack;
use super::wire::{Change, FRAME_BYTES, PATIENCE, WatchMessage, WorkerRequest};
use super::{Dial, Session};

/// Follows for ever. What the mirror holds stays while no voter answers: pods go on. `members` is told who belongs to the store.
pub async fn follow(
    dial: Arc<dyn Dial>,
    mirror: WatchCache,
    mut members: impl FnMut(MemberList) + Send,
) -> ! {
    loop {
        let ended = match dial.dial().await {
            Ok(session) => session_of(session, &mirror, &mut members).await,
            Err(reason) => reason,
        };
        tracing::warn!(reason = %ended, "this node does not follow the cluster; its pods go on");
        tokio::time::sleep(RETRY).await;
    }
}

/// Follows one voter; returns why that ended.
async fn session_of(
    mut session: impl Session,
    mirror: &WatchCache,
    members: &mut (impl FnMut(MemberList) + Send),
) -> String {
    if let Err(error) = frame::say(&mut session, &WorkerRequest::Follow, PATIENCE).await {
        return error.to_string();
    }
    let (mut intake, mut patience) = (CacheWriter::new(mirror.clone()), PATIENCE);
    let mut earlier: Vec<Change> = Vec::new();
    loop {
        let news: WatchMessage = match frame::hear(&mut session, FRAME_BYTES, patience).await {
            Ok(news) => news,
            Err(error) => return error.to_string(),
        };
        let mut taken = Ok(());
        match news {
            WatchMessage::Members(list) => members(list),
            WatchMessage::Pause { seconds } => {
                patience = PATIENCE
                    .saturating_sub(REMINDER)
                    .saturating_add(Duration::from_secs(seconds.into()));
            }
            WatchMessage::More(changes) => earlier.extend(changes),
            WatchMessage::Packed(packed) => match unpack(&packed) {
                Some(changes) => earlier.extend(changes),
                None => return "what the voter says cannot be unpacked".to_owned(),
            },
            WatchMessage::Part(records) => earlier.extend(records.into_iter().map(Change::Put)),
            WatchMessage::Whole { revision } => {
                taken = take_whole(&mut intake, std::mem::take(&mut earlier), Revision(revision));
            }
            WatchMessage::Changes { revision, changes } => {
                let all = std::mem::take(&mut earlier).into_iter().chain(changes);
                let changes = all.map(CacheChange::from).collect();
                taken = intake.take(CacheUpdate::Changes { revision: Revision(revision), changes });
            }
        }
        if let Err(error) = taken {
            return error.to_string();
        }
    }
}

fn take_whole(
    intake: &mut CacheWriter,
    all: Vec<Change>,
    revision: Revision,
) -> Result<(), NewsError> {
    let record = |change| match change {
        Change::Put(put) => Ok(Record::from(put)),
        Change::Delete(_) => Err(NewsError::OutOfTurn),
    };
    // A certificate that a pod names comes twice.
    let mut records = all.into_iter().map(record).collect::<Result<Vec<_>, _>>()?;
    records.sort_by(|one, other| one.key.cmp(&other.key));
    records.dedup_by(|one, other| one.key == other.key);
    intake.take(CacheUpdate::Part(records))?;
    intake.take(CacheUpdate::Whole(revision))
}

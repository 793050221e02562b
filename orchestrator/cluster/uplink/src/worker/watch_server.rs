//! Voter side of the node-scoped watch: streams a node's objects and their changes.

use std::pin::pin;
use std::time::Duration;

use podium_api::node_watch::{NodeDetail, NodeWatch, REMINDER, WatchBatch};
use podium_bootstrap::MemberList;
use podium_peer::frame::{self, FrameError};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, split};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::concurrency::Permit;
use super::serve::{NodeService, ServeError};
use super::wire::{PATIENCE, WatchMessage};

/// Maximum number of bookmarks per [`REMINDER`]. With more nodes, each gets them less often; heartbeats already show that the voter is
/// alive.
const REMINDED_MAX: usize = 1000;
/// Batches above this size need a transfer permit.
const LARGE_BYTES: usize = 16 * 1024;

/// A subscribed node.
struct Subscriber<'a, W> {
    outgoing: W,
    desk: &'a NodeService,
    detail: NodeDetail,
    members: watch::Receiver<MemberList>,
    /// The idle interval last announced to the node.
    pause: Duration,
}

/// Streams until the node disconnects or the watch ends. [`NodeDetail::Whole`] is for older workers, which know only the older messages.
pub(super) async fn tell(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    desk: &NodeService,
    node: &str,
    detail: NodeDetail,
) -> Result<(), ServeError> {
    let (mut incoming, outgoing) = split(stream);
    let members = desk.members.clone();
    let mut listener = Subscriber { outgoing, desk, detail, members, pause: REMINDER };
    tokio::select! {
        ended = listener.follow(node) => ended,
        // The node sends nothing more, so this read detects a disconnect immediately.
        _ = incoming.read_u8() => Ok(()),
    }
}

impl<'a, W: AsyncWrite + Unpin> Subscriber<'a, W> {
    async fn follow(&mut self, node: &str) -> Result<(), ServeError> {
        let mut feed = Box::pin(self.begin(node)).await?;
        loop {
            self.say_pause().await?;
            let (pause, members) = (self.pause, &mut self.members);
            let mut has_other_members = false;
            let pause = async {
                tokio::select! {
                    () = sleep(pause) => {}
                    Ok(()) = members.changed() => has_other_members = true,
                }
            };
            let telling = feed.next(pause).await?;
            if telling.bytes() > LARGE_BYTES {
                let turn = self.turn().await?;
                Box::pin(turn.spend(self.say_much(telling))).await?;
            } else {
                self.say(telling).await?;
            }
            if has_other_members || self.members.has_changed().unwrap_or_default() {
                self.say_members().await?;
            }
        }
    }

    /// Builds the initial list only after getting a permit, so that waiting nodes use no memory and do not fall behind.
    async fn begin(&mut self, node: &str) -> Result<NodeWatch, ServeError> {
        self.say_members().await?;
        let turn = self.turn().await?;
        let begin = async {
            let mut feed = self.desk.feeds.open(node, self.detail).await?;
            let whole = feed.next(std::future::pending()).await?;
            self.say_much(whole).await?;
            Ok(feed)
        };
        turn.spend(begin).await
    }

    /// Waits for a transfer permit, sending keepalives meanwhile.
    async fn turn(&mut self) -> Result<Permit<'a>, FrameError> {
        let desk = self.desk;
        let mut turn = pin!(desk.tellings.next());
        loop {
            match timeout(REMINDER, &mut turn).await {
                Ok(turn) => return Ok(turn),
                Err(_) => self.say_members().await?,
            }
        }
    }

    /// Yields first, so that all tasks woken together join the queue before any of them works.
    async fn say_much(&mut self, telling: WatchBatch) -> Result<(), FrameError> {
        tokio::task::yield_now().await;
        self.say(telling).await
    }

    async fn say(&mut self, telling: WatchBatch) -> Result<(), FrameError> {
        let all = match self.detail {
            NodeDetail::Digests => WatchMessage::packed(&telling),
            NodeDetail::Whole => telling.into_news().into_iter().map(WatchMessage::from).collect(),
        };
        for news in all {
            frame::say(&mut self.outgoing, &news, PATIENCE).await?;
        }
        Ok(())
    }

    async fn say_members(&mut self) -> Result<(), FrameError> {
        let news = WatchMessage::Members(self.members.borrow_and_update().clone());
        frame::say(&mut self.outgoing, &news, PATIENCE).await
    }

    async fn say_pause(&mut self) -> Result<(), FrameError> {
        let times = self.desk.feeds.followers().div_ceil(REMINDED_MAX).max(1);
        let pause = REMINDER.saturating_mul(u32::try_from(times).unwrap_or(u32::MAX));
        if self.detail == NodeDetail::Whole || pause == self.pause {
            return Ok(());
        }
        self.pause = pause;
        let seconds = u16::try_from(pause.as_secs()).unwrap_or(u16::MAX);
        frame::say(&mut self.outgoing, &WatchMessage::Pause { seconds }, PATIENCE).await
    }
}

//! Streams to a worker node the API objects that it needs, and then their changes. It runs on the voters (control-plane
//! machines).

use std::pin::pin;
use std::time::Duration;

use podium_api::node_watch::{HEARTBEAT_INTERVAL, NodeDetail, NodeWatch, WatchBatch};
use podium_bootstrap::MemberList;
use podium_peer::frame::{self, FrameError};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, split};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::concurrency::Permit;
use super::resume::omit_held_pages;
use super::serve::{NodeService, ServeError};
use super::wire::{STREAM_TIMEOUT, WatchMessage};

/// Maximum number of bookmarks per [`HEARTBEAT_INTERVAL`]. With more nodes, each gets them less often; heartbeats
/// already show that the voter is alive.
const BOOKMARKS_MAX: usize = 1000;
/// Watch batches above this size need a permit, which limits concurrent large transfers.
const LARGE_BYTES: usize = 16 * 1024;

/// A subscribed node.
struct Subscriber<'a, W> {
    outgoing: W,
    service: &'a NodeService,
    detail: NodeDetail,
    members: watch::Receiver<MemberList>,
    /// The maximum interval between messages that was last announced to the node.
    idle_interval: Duration,
}

/// Streams a node's watch until the node disconnects or the watch ends. [`NodeDetail::Whole`] is for older workers,
/// which support only the older message types.
pub(super) async fn stream_watch(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    service: &NodeService,
    node: &str,
    detail: NodeDetail,
    resumes: bool,
) -> Result<(), ServeError> {
    let (mut incoming, outgoing) = split(stream);
    let members = service.members.clone();
    let mut subscriber =
        Subscriber { outgoing, service, detail, members, idle_interval: HEARTBEAT_INTERVAL };
    let permit = tokio::select! {
        permit = subscriber.wait_for_list_permit() => permit?,
        _ = incoming.read_u8() => return Ok(()),
    };
    let node_watch =
        Box::pin(permit.run(subscriber.begin(node, resumes.then_some(&mut incoming)))).await?;
    tokio::select! {
        ended = subscriber.follow(node_watch) => ended,
        // The node sends nothing more, so this read detects a disconnect immediately.
        _ = incoming.read_u8() => Ok(()),
    }
}

impl<'a, W: AsyncWrite + Unpin> Subscriber<'a, W> {
    /// Sends the node's watch batches and changes of the Raft membership, until an error occurs. The wait for a batch
    /// ends after the idle interval, or when the membership changes.
    async fn follow(&mut self, mut node_watch: NodeWatch) -> Result<(), ServeError> {
        loop {
            self.send_idle_interval().await?;
            let idle_interval = self.idle_interval;
            let members = &mut self.members;
            let mut have_members_changed = false;
            let stop_waiting = async {
                tokio::select! {
                    () = sleep(idle_interval) => {}
                    Ok(()) = members.changed() => have_members_changed = true,
                }
            };
            let batch = node_watch.next(stop_waiting).await?;
            if batch.bytes() > LARGE_BYTES {
                let permit = self.acquire_permit().await?;
                Box::pin(permit.run(self.send_large(batch))).await?;
            } else {
                self.send_batch(batch).await?;
            }
            if have_members_changed || self.members.has_changed().unwrap_or_default() {
                self.send_members().await?;
            }
        }
    }

    /// Waits for the permit to build the initial list, so that waiting nodes use no memory and do not fall behind.
    async fn wait_for_list_permit(&mut self) -> Result<Permit<'a>, FrameError> {
        self.send_members().await?;
        self.acquire_permit().await
    }

    /// Starts a node's watch. `incoming` is given if the node resumes.
    async fn begin(
        &mut self,
        node: &str,
        incoming: Option<&mut (impl AsyncRead + Unpin)>,
    ) -> Result<NodeWatch, ServeError> {
        let mut node_watch = self.service.watches.open(node, self.detail).await?;
        let mut snapshot = node_watch.next(std::future::pending()).await?;
        if let Some(incoming) = incoming {
            omit_held_pages(incoming, &mut self.outgoing, &mut snapshot).await?;
        }
        self.send_large(snapshot).await?;
        Ok(node_watch)
    }

    /// Waits for a transfer permit, sending keepalives meanwhile.
    async fn acquire_permit(&mut self) -> Result<Permit<'a>, FrameError> {
        let service = self.service;
        let mut permit = pin!(service.transfers.next());
        loop {
            match timeout(HEARTBEAT_INTERVAL, &mut permit).await {
                Ok(permit) => return Ok(permit),
                Err(_) => self.send_members().await?,
            }
        }
    }

    /// Sends a large batch. Yields first, so that all tasks woken together join the permit queue before any of them
    /// starts work.
    async fn send_large(&mut self, batch: WatchBatch) -> Result<(), FrameError> {
        tokio::task::yield_now().await;
        self.send_batch(batch).await
    }

    async fn send_batch(&mut self, batch: WatchBatch) -> Result<(), FrameError> {
        let messages = match self.detail {
            NodeDetail::Digests => WatchMessage::packed(&batch),
            NodeDetail::Whole => batch.into_news().into_iter().map(WatchMessage::from).collect(),
        };
        for message in messages {
            frame::send(&mut self.outgoing, &message, STREAM_TIMEOUT).await?;
        }
        Ok(())
    }

    async fn send_members(&mut self) -> Result<(), FrameError> {
        let message = WatchMessage::Members(self.members.borrow_and_update().clone());
        frame::send(&mut self.outgoing, &message, STREAM_TIMEOUT).await
    }

    async fn send_idle_interval(&mut self) -> Result<(), FrameError> {
        let times = self.service.watches.followers().div_ceil(BOOKMARKS_MAX).max(1);
        let pause = HEARTBEAT_INTERVAL.saturating_mul(u32::try_from(times).unwrap_or(u32::MAX));
        if self.detail == NodeDetail::Whole || pause == self.idle_interval {
            return Ok(());
        }
        self.idle_interval = pause;
        let seconds = u16::try_from(pause.as_secs()).unwrap_or(u16::MAX);
        frame::send(&mut self.outgoing, &WatchMessage::Pause { seconds }, STREAM_TIMEOUT).await
    }
}

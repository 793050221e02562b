//! The network client of one hollow (simulated) node in a scale test.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard};
use std::time::Duration;

use futures::future::BoxFuture;
use podium_api::host_traits::{Clock as _, SystemClock};
use podium_api::node_watch::{RETRY, STREAM_TIMEOUT};
use podium_peer::{Dialer, NodeKey, Protocol, frame};
use podium_scale::hollow::{self, Pod, Stage};
use podium_std_ext::MutexExt as _;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_uplink::endpoint_draining::DrainStatus;
use podium_uplink::heartbeat::datagram::DatagramSender;
use podium_uplink::heartbeat::{HeartbeatAck, HeartbeatMessage};
use podium_uplink::mux::SessionKind;
use podium_uplink::transport::{
    Connect, ConnectResult, DialError, MuxTransport, VoterTransport as _, connected,
};
use podium_uplink::voters::Voters;
use podium_uplink::worker::wire::{Change, FRAME_BYTES, WatchMessage, WorkerRequest};
use podium_uplink::worker::{AnyVoter, Dial as _, RemoteClient};
use tokio::io::split;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};

use super::SharedContext;

static PODS: LazyLock<String> = LazyLock::new(|| ObjectKey::prefix(&resources::PODS, None));
/// The golden ratio, which spreads heartbeat phases evenly over any range of node indices.
const PHASE: f64 = 0.618_033_988_75;

pub(super) struct Node {
    pub(super) index: usize,
    site: Arc<SharedContext>,
    transport: Arc<MuxTransport>,
    voter: Arc<AnyVoter>,
    api: RemoteClient,
    /// The revision of the last received change.
    revision: watch::Sender<u64>,
    pods: Mutex<HashMap<Arc<str>, Stage>>,
}

/// The node's network transport.
struct NodeConnector {
    caller: Dialer,
    site: Arc<SharedContext>,
}

impl Connect for NodeConnector {
    fn connect<'a>(&'a self, key: &'a [u8], protocol: Protocol) -> BoxFuture<'a, ConnectResult> {
        Box::pin(async move {
            let voter = self
                .site
                .voters
                .iter()
                .find(|voter| voter.key == key)
                .ok_or(DialError::UnknownVoter)?;
            let _turn = self.site.dialling.acquire().await;
            let session = self.caller.open(voter.nodes, key, protocol).await;
            Ok(connected(session?))
        })
    }
}

impl Node {
    pub(super) fn new(
        index: usize,
        key: &NodeKey,
        site: &Arc<SharedContext>,
    ) -> anyhow::Result<Arc<Self>> {
        let caller = Dialer::new(key, hollow::address(index).into(), site.pace)?;
        let line = Arc::new(NodeConnector { caller, site: Arc::clone(site) });
        let transport = Arc::new(MuxTransport::new(line, site.timings.overdue_after));
        let voters = Voters::new(site.voters.iter().map(|voter| voter.key.clone()));
        let voter =
            Arc::new(AnyVoter { transport: transport.clone(), voters, next_index: index.into() });
        let (api, site) = (RemoteClient::new(voter.clone()), Arc::clone(site));
        let (revision, pods) = (watch::Sender::new(0), Mutex::default());
        Ok(Arc::new(Self { index, site, transport, voter, api, revision, pods }))
    }

    /// Starts the watch and heartbeat tasks.
    pub(super) fn live(self: &Arc<Self>) -> Vec<AbortHandle> {
        let beat = |voter| tokio::spawn(Arc::clone(self).beat(voter)).abort_handle();
        let follow = tokio::spawn(Arc::clone(self).follow()).abort_handle();
        (0..self.site.voters.len()).map(beat).chain([follow]).collect()
    }

    pub(super) fn revision(&self) -> u64 {
        *self.revision.borrow()
    }

    /// Returns the Deployment of each running pod.
    pub(super) fn deployments(&self) -> Vec<String> {
        let pods = self.pods();
        let running = pods.iter().filter(|(_, stage)| **stage == Stage::Running);
        running.map(|(key, _)| deployment(key).to_owned()).collect()
    }

    fn pods(&self) -> MutexGuard<'_, HashMap<Arc<str>, Stage>> {
        self.pods.lock_unpoisoned()
    }

    async fn beat(self: Arc<Self>, voter: usize) {
        // A worker learns the voters' names from its first snapshot, and sends no heartbeat before.
        let _ = self.revision.subscribe().wait_for(|revision| *revision > 0).await;
        let mut was_heard = false;
        loop {
            let Err(error) = self.beat_on(voter, &mut was_heard).await;
            tracing::debug!(node = self.index, voter, "a voter does not hear: {error:#}");
            sleep(self.site.timings.heartbeat_interval).await;
        }
    }

    /// Sends heartbeats as a worker does: the first immediately, and the rest without waiting for responses.
    async fn beat_on(
        &self,
        voter: usize,
        was_heard: &mut bool,
    ) -> anyhow::Result<std::convert::Infallible> {
        let SharedContext { voters, timings, heartbeat_stride, .. } = &*self.site;
        let opened = self.transport.open(&voters[voter].key, SessionKind::Beats).await;
        let session = opened.map_err(anyhow::Error::msg)?;
        let hears = (0..voters.len()).map(|voter| (crate::member::name(voter), 1)).collect();
        let (beat, pause) = (
            HeartbeatMessage::V1 { ready: true, hears },
            timings.heartbeat_interval * *heartbeat_stride,
        );
        let phase = pause.mul_f64((self.index as f64 * PHASE).fract());
        let mut ticks = interval_at(Instant::now() + phase, pause);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let (mut incoming, mut outgoing) = split(session);
        let send = async {
            let (mut revision, mut told, mut is_due) = (self.revision.subscribe(), 0, false);
            frame::send(&mut outgoing, &beat, timings.heartbeat_timeout).await?;
            let mut datagrams = self.negotiate(voter).await?;
            loop {
                let programmed = *revision.borrow_and_update();
                if std::mem::replace(&mut told, programmed) != programmed {
                    let standing =
                        HeartbeatMessage::Services(DrainStatus { programmed, waiting: 0 });
                    frame::send(&mut outgoing, &standing, timings.heartbeat_timeout).await?;
                }
                if is_due && let Some(sender) = &mut datagrams {
                    is_due = !sender.send(true).await;
                }
                if is_due {
                    frame::send(&mut outgoing, &beat, timings.heartbeat_timeout).await?;
                }
                is_due = tokio::select! {
                    _ = ticks.tick() => true,
                    _ = revision.changed(), if *heartbeat_stride == 1 => false,
                };
            }
        };
        let hear = async {
            loop {
                frame::receive::<HeartbeatAck>(
                    &mut incoming,
                    FRAME_BYTES,
                    timings.congested_timeout,
                )
                .await?;
                if !std::mem::replace(was_heard, true) {
                    self.site.seen().tally.greetings += 1;
                }
            }
        };
        tokio::select! {
            ended = send => ended,
            ended = hear => ended,
        }
    }

    async fn negotiate(&self, voter: usize) -> anyhow::Result<Option<DatagramSender>> {
        if !self.site.uses_datagrams {
            return Ok(None);
        }
        let session = self
            .transport
            .open(&self.site.voters[voter].key, SessionKind::Beats)
            .await
            .map_err(anyhow::Error::msg)?;
        Ok(DatagramSender::negotiate(session, Ipv4Addr::LOCALHOST, self.site.timings).await.ok())
    }

    async fn follow(self: Arc<Self>) {
        loop {
            let Err(error) = self.follow_one().await;
            tracing::info!(node = self.index, "a node does not follow: {error:#}");
            sleep(RETRY).await;
        }
    }

    async fn follow_one(self: &Arc<Self>) -> anyhow::Result<std::convert::Infallible> {
        let mut session = self.voter.dial().await.map_err(anyhow::Error::msg)?;
        frame::send(&mut session, &WorkerRequest::Follow, STREAM_TIMEOUT).await?;
        let (mut patience, mut has_news) = (STREAM_TIMEOUT, false);
        loop {
            let news: WatchMessage = frame::receive(&mut session, FRAME_BYTES, patience).await?;
            let reached = match news {
                WatchMessage::Packed(packed) => {
                    self.site.seen().tally.bytes += packed.len() as u64;
                    has_news = true;
                    None
                }
                WatchMessage::More(changes) => {
                    has_news |= self.take(changes);
                    None
                }
                WatchMessage::Changes { revision, changes } => {
                    (self.take(changes) | std::mem::take(&mut has_news)).then_some(revision)
                }
                WatchMessage::Whole { revision } => {
                    self.site.seen().tally.wholes += 1;
                    has_news = false;
                    Some(revision)
                }
                WatchMessage::Pause { seconds } => {
                    patience = STREAM_TIMEOUT + Duration::from_secs(seconds.into());
                    None
                }
                WatchMessage::Members(_) => None,
                WatchMessage::Pages(_) => anyhow::bail!("a hollow node does not resume"),
                WatchMessage::Part(_) => anyhow::bail!("the voter is of the version before"),
            };
            if let Some(revision) = reached {
                self.revision.send_replace(revision);
            }
        }
    }

    /// Applies changes and returns whether there were any.
    fn take(self: &Arc<Self>, changes: Vec<Change>) -> bool {
        let (any, mut bytes) = (!changes.is_empty(), 0);
        for change in changes {
            match change {
                Change::Put(put) => {
                    bytes += put.key.len() + put.value.len();
                    let pod = put.key.starts_with(&*PODS).then(|| Pod::read(&put.clone().into()));
                    if let Some(pod) = pod.flatten() {
                        self.see(put.key, pod);
                    }
                }
                Change::Delete(key) => drop(self.pods().remove(&key)),
            }
        }
        self.site.seen().tally.bytes += bytes as u64;
        any
    }

    fn see(self: &Arc<Self>, key: Arc<str>, pod: Pod) {
        let before = self.pods().insert(Arc::clone(&key), pod.stage).unwrap_or(Stage::Created);
        if pod.stage <= before {
            return;
        }
        let mut seen = self.site.seen();
        seen.tally.bound += usize::from(before < Stage::Bound);
        if pod.stage == Stage::Running {
            seen.tally.running += 1;
            *seen.running.entry(deployment(&key).to_owned()).or_default() += 1;
        } else if deployment(&key) != podium_scale::workload::NEVER_STARTED
            && let Some(key) = ObjectKey::parse(&key)
        {
            tokio::spawn(Arc::clone(self).answer(key, pod));
        }
    }

    /// Syncs a pod, retrying until the voters accept the update.
    async fn answer(self: Arc<Self>, key: ObjectKey, pod: Pod) {
        let now = SystemClock::default().now().time();
        while let Err(refusal) = pod.sync_by(&key, &self.api, &now).await {
            if !refusal.is_transient() && !refusal.is("Conflict") {
                return tracing::warn!(%key, %refusal, "a node cannot answer for its pod");
            }
            sleep(RETRY).await;
        }
    }
}

/// The name of the Deployment that owns the pod with this store key.
fn deployment(key: &str) -> &str {
    let name = key.rsplit('/').next().unwrap_or_default();
    name.rsplitn(3, '-').last().unwrap_or_default()
}

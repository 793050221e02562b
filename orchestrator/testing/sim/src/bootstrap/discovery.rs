//! Simulated peer discovery: the sessions that one machine has with its peers between a boot and the next shutdown.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::{BoxFuture, TryFutureExt as _, select};
use openraft::rt::{AsyncRuntime, Watch, WatchReceiver, WatchSender};
use podium_bootstrap::{BootstrapPeers, Bootstrapper, HelloSource, Hellos, PeerRequestError};
use podium_bootstrap::{
    Fingerprint, Hello, HelloSequence, HelloTracker, JoinResponse, MachineIdentity, MemberSet,
};
use podium_std_ext::MutexExt as _;

use super::boot::give_place;
use super::{HELLO, PATIENCE};
use crate::api_client::now_of;
use crate::cluster::Cluster;
use crate::consistency::Violation;
use crate::executor;
use crate::fault::Fault;
use crate::network::Work;
use crate::runtime::{SimRuntime, SimWatch, Sleep, spawn};

/// Range of the reconnect delay.
const RETRY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

/// Join timeout, which covers several cluster writes.
const PLACE: Duration = Duration::from_secs(16);

type Sender<T> = <SimWatch as Watch>::Sender<T>;

/// A node's discovery sessions. Clones share them.
#[derive(Clone)]
pub(crate) struct Discovery(Arc<Shared>);

struct Shared {
    cluster: Cluster,
    node: u16,
    key: Fingerprint,
    former: Bootstrapper,
    epoch: u64,
    said: Sender<(Hello, u64)>,
    heard: ReceivedHellos,
    hearing: Mutex<HelloTracker>,
}

/// The received hellos, shared with the bootstrap state machine.
#[derive(Clone)]
struct ReceivedHellos(Arc<Sender<Hellos>>);

/// A discovery hello message in transit.
type Frame = (Fingerprint, Hello, HelloSequence);

impl Discovery {
    pub(super) fn new(cluster: Cluster, node: u16, former: Bootstrapper) -> Self {
        let key = former.config().local_machine.fingerprint();
        let said = SimWatch::channel((former.first_hello(), 0)).0;
        let heard = ReceivedHellos(Arc::new(SimWatch::channel(Hellos::new()).0));
        let epoch = executor::with(|core| core.random());
        let hearing = Mutex::default();
        Self(Arc::new(Shared { cluster, node, key, former, epoch, said, heard, hearing }))
    }

    pub(super) fn former(&self) -> &Bootstrapper {
        &self.0.former
    }

    /// Maintains a session to every other node until this node crashes.
    pub(super) fn begin(&self) {
        self.0.former.listen(Arc::new(self.0.heard.clone()));
        for other in self.0.cluster.numbers().into_iter().filter(|other| *other != self.0.node) {
            drop(spawn(self.clone().ask(other)));
        }
    }

    /// Exchanges hellos with a node repeatedly.
    async fn ask(self, other: u16) {
        let mut said = self.0.said.subscribe();
        loop {
            drop(said.borrow_and_update());
            let (cluster, frame) = (self.0.cluster.clone(), self.frame());
            let work: Work<Option<Frame>> = Arc::new(move || {
                let answer = cluster.meeting(other).map(|it| it.answer(frame.clone()));
                Box::pin(async move { answer })
            });
            let exchange = self.0.cluster.network().exchange(self.0.node, other, work);
            if let Ok(Ok(Some(frame))) = SimRuntime::timeout(PATIENCE, exchange).await {
                self.hear(frame, true);
                let changed = std::pin::pin!(said.changed());
                drop(select(changed, Sleep::after(HELLO)).await);
            } else {
                Sleep::after(executor::with(|core| core.between(RETRY.0, RETRY.1))).await;
            }
        }
    }

    fn answer(&self, frame: Frame) -> Frame {
        self.hear(frame, false);
        self.frame()
    }

    fn frame(&self) -> Frame {
        let (hello, count) = self.0.said.borrow_watched().clone();
        (self.0.key, hello, HelloSequence { epoch: self.0.epoch, count })
    }

    fn hear(&self, frame: Frame, asked: bool) {
        let now = now_of(self.0.node).monotonic;
        let mut hearing = self.0.hearing.lock_unpoisoned();
        self.0.heard.0.send_if_modified(|heard| hearing.record(heard, frame, asked, now));
    }

    /// Sends a request to the machine with this key. It gets no response if the machine is gone.
    async fn call<T: Send + 'static>(
        &self,
        to: Fingerprint,
        patience: Duration,
        ask: impl Fn(Self) -> BoxFuture<'static, Result<T, String>> + Send + Sync + 'static,
    ) -> Result<T, String> {
        let unreachable = || "there is no session to it".to_owned();
        let cluster = self.0.cluster.clone();
        let node = cluster.census().node_of(&to).ok_or_else(unreachable)?;
        let work: Work<Result<T, String>> = Arc::new(move || {
            let there = cluster.meeting(node).filter(|there| there.0.key == to);
            match there.map(&ask) {
                Some(answer) => answer,
                None => Box::pin(async { Err("another machine is there".to_owned()) }),
            }
        });
        let exchange = self.0.cluster.network().exchange(self.0.node, node, work);
        match SimRuntime::timeout(patience, exchange).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) | Err(_) => Err(unreachable()),
        }
    }
}

impl HelloSource for ReceivedHellos {
    fn latest_hellos(&self) -> Hellos {
        self.0.borrow_watched().clone()
    }

    fn changed(&self) -> BoxFuture<'static, ()> {
        let mut heard = self.0.subscribe();
        Box::pin(async move {
            if heard.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        })
    }
}

impl BootstrapPeers for Discovery {
    fn publish_hello(&self, hello: Hello) {
        if let Err(what) = self.0.cluster.census().said(&hello) {
            self.0.cluster.ledger().accuse(Violation::Rule(what));
        }
        self.0.said.send_if_modified(|(said, count)| {
            let news = *said != hello;
            if news {
                (*said, *count) = (hello, *count + 1);
            }
            news
        });
    }

    fn propose(
        &self,
        to: Fingerprint,
        set: MemberSet,
    ) -> BoxFuture<'_, Result<(), PeerRequestError>> {
        let from = self.0.key;
        let call = self.call(to, PATIENCE, move |there| {
            let set = set.clone();
            Box::pin(async move {
                there.0.former.handle_proposal(from, set).await.map_err(|error| error.to_string())
            })
        });
        Box::pin(call.map_err(PeerRequestError::Refused))
    }

    fn join(
        &self,
        to: Fingerprint,
        me: MachineIdentity,
    ) -> BoxFuture<'_, Result<JoinResponse, PeerRequestError>> {
        let call = self.call(to, PLACE, move |there| {
            Box::pin(give_place(there.0.cluster.clone(), there.0.node, me.clone()))
        });
        Box::pin(call.map_err(PeerRequestError::Refused))
    }

    fn last_error(&self) -> Option<String> {
        None
    }

    fn report_problem(&self, line: Option<String>) {
        let by_some = line.as_ref().is_some_and(|line| line.contains(" does not"));
        if self.0.cluster.census().tell(self.0.node, line) && by_some {
            self.0.cluster.coverage().count(Fault::SeenBySome);
        }
    }
}

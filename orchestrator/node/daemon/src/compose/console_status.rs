//! What the console says of the node.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use podium_init::protocol::{Health, NodeReport};
use podium_node_common::init_client::{self, InitEvents};
use podium_node_health::self_check::{self, HealthCheck};
use tokio::sync::watch;

use super::API_PORT;

/// What the node's parts say of it.
pub(super) struct ReportedState {
    /// Its name, once it is known.
    pub(super) name: watch::Sender<String>,
    /// Why it has no place in its cluster, …
    pub(super) no_place: watch::Sender<Option<String>>,
    /// …what keeps the cluster from serving, …
    pub(super) trouble: watch::Sender<Option<String>>,
    /// …and that no voter answers: a line each, or none.
    pub(super) cut_off: watch::Sender<Option<String>>,
    /// Whether its Node is in the API.
    pub(super) registered: watch::Sender<bool>,
    /// Where it is looked at whether they do their work.
    pub(super) checkup: Arc<HealthCheck>,
}

impl ReportedState {
    /// Begins to tell PID 1 how the node is: from the first moment, as one that says nothing is taken for one that hangs.
    pub(super) fn start(machine: &InitEvents, name: String, factor: u32, started: Instant) -> Self {
        let (checkup, slots) = (Arc::new(HealthCheck::default()), machine.slots.clone());
        let (look, health) = watch::channel(Health::default());
        tokio::spawn(self_check::run(Arc::clone(&checkup), slots, factor, look));
        let (name, named) = watch::channel(name);
        let (no_place, without_place) = watch::channel(None);
        let (trouble, troubles) = watch::channel(None);
        let (cut_off, alone) = watch::channel(None);
        let (registered, is_registered) = watch::channel(false);
        let reporter = Reporter {
            name: named,
            addresses: machine.addresses.clone(),
            troubles: [without_place, troubles, alone],
            is_registered,
            health,
            checkup: Arc::clone(&checkup),
            started,
        };
        tokio::spawn(reporter.run());
        Self { name, no_place, trouble, cut_off, registered, checkup }
    }
}

/// Tells PID 1, and so the console, whether the node serves, and if not what is waited for.
struct Reporter {
    name: watch::Receiver<String>,
    addresses: watch::Receiver<Vec<IpAddr>>,
    /// Lines on what is not well, the most telling first.
    troubles: [watch::Receiver<Option<String>>; 3],
    is_registered: watch::Receiver<bool>,
    /// Comes with every look: a node that says nothing any more hangs.
    health: watch::Receiver<Health>,
    checkup: Arc<HealthCheck>,
    started: Instant,
}

impl Reporter {
    /// Reports every change and every look; returns when there is nobody left whose word would change.
    async fn run(mut self) {
        let mut was_ready = false;
        loop {
            let mut trouble = None;
            for said in &mut self.troubles {
                let said = said.borrow_and_update().clone();
                trouble = trouble.or(said);
            }
            let registered = *self.is_registered.borrow_and_update();
            let ready = registered && trouble.is_none();
            if ready && !was_ready {
                tracing::info!(milliseconds = self.started.elapsed().as_millis(), "ready");
                was_ready = true;
            }
            let address = self.addresses.borrow().first().copied();
            let url = address.map(|it| format!("https://{}", SocketAddr::new(it, API_PORT)));
            let message = trouble.or(url.filter(|_| ready)).unwrap_or_else(|| "it starts".into());
            let name = self.name.borrow_and_update().clone();
            let health = self.health.borrow_and_update().clone();
            let (role, missing) = standing(&self.checkup).unwrap_or_default();
            init_client::report(NodeReport { ready, name, message, health, role, missing }).await;
            let [one, two, three] = &mut self.troubles;
            tokio::select! {
                Ok(()) = one.changed() => {}
                Ok(()) = two.changed() => {}
                Ok(()) = three.changed() => {}
                Ok(()) = self.is_registered.changed() => {}
                Ok(()) = self.health.changed() => {}
                else => return,
            }
        }
    }
}

/// What this machine is of the cluster, and the voters that are not Ready. Workers may be thousands, and none is missed by all.
fn standing(checkup: &HealthCheck) -> Option<(String, Vec<String>)> {
    let (parts, directory) = (checkup.parts.get()?, checkup.directory.get()?.borrow());
    let view = parts.state.local();
    let voters = directory.iter().filter(|(_, entry)| entry.voter).map(|(name, _)| name);
    let board = checkup.board.get()?;
    // A worker is told no conditions of other nodes, but it beats to every voter.
    let is_there = |name: &str| match parts.mirror {
        Some(_) => board.silence_of(name) < board.timings().silence,
        None => podium_node_common::readiness::is_ready(&view, name),
    };
    let missing = voters.filter(|name| **name != parts.name && !is_there(name)).cloned().collect();
    Some((if parts.mirror.is_some() { "worker" } else { "voter" }.to_owned(), missing))
}

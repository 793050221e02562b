//! Cluster bootstrap driver: runs the bootstrap decision logic, executes the resulting actions, and publishes this
//! machine's state to its peers in hello messages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::{BoxFuture, Either, FutureExt as _, select};
use futures::lock::Mutex;
use futures::stream::{FuturesUnordered, StreamExt as _};
use futures::{pin_mut, select_biased};
use podium_std_ext::format_chain;
use podium_store::{Member, MemberId};

use crate::decision::{
    self, BootstrapState, ClusterId, DecisionInputs, Fingerprint, Hello, Intent, MachineIdentity,
    MemberSet, RejectReason,
};
use crate::{BootstrapPeers, FormError, HelloSource, Hellos, Host, PeerRequestError, StateFiles};

/// The reason why this machine does not follow a peer's proposal or an operator's request. The message is sent to them.
#[derive(Debug, thiserror::Error)]
pub enum ProposalError {
    #[error(transparent)]
    Rejected(#[from] RejectReason),
    #[error("{}", format_chain(.0))]
    Failed(#[from] FormError),
}

/// Configuration of the bootstrap driver.
pub struct FormationConfig {
    /// This machine.
    pub local_machine: MachineIdentity,
    /// Number of initial members.
    pub expect: u32,
    /// Time without a status message (hello) after which a peer counts as unreachable.
    pub peer_timeout: Duration,
    /// Interval between reconcile passes.
    pub interval: Duration,
    /// Storage for the membership state.
    pub files: StateFiles,
    /// The membership state read from `files`.
    pub bootstrap_state: BootstrapState,
    pub host: Arc<dyn Host>,
}

/// One machine's bootstrap and membership driver. It makes proposals and responds to those of peers.
pub struct Bootstrapper {
    config: FormationConfig,
    state: Mutex<State>,
    hello_source: OnceLock<Arc<dyn HelloSource>>,
}

/// Local inputs to bootstrap decisions.
struct State {
    /// The membership state, always equal to what is on disk.
    bootstrap_state: BootstrapState,
    /// An operator's override of the initial members. Not persisted.
    only: Option<BTreeSet<Fingerprint>>,
}

/// The result of one reconcile pass.
#[derive(Debug)]
pub struct ReconcileResult {
    /// The status message (hello) to publish to peers.
    pub hello: Hello,
    /// A warning if another cluster with the same token is reachable.
    pub conflict: Option<String>,
    report: String,
    proposal: Option<Proposal>,
    /// The machines to ask to join their cluster, in order.
    join_candidates: Vec<Fingerprint>,
}

/// A set of initial members, and the peers to propose it to.
#[derive(Debug)]
struct Proposal {
    members: MemberSet,
    recipients: Vec<Fingerprint>,
}

impl Bootstrapper {
    #[must_use]
    pub fn new(config: FormationConfig) -> Self {
        let state =
            Mutex::new(State { bootstrap_state: config.bootstrap_state.clone(), only: None });
        Self { config, state, hello_source: OnceLock::new() }
    }

    #[must_use]
    pub fn config(&self) -> &FormationConfig {
        &self.config
    }

    /// Returns the status message (hello) to publish before any peer is known.
    #[must_use]
    pub fn first_hello(&self) -> Hello {
        let state = State { bootstrap_state: self.config.bootstrap_state.clone(), only: None };
        self.hello(&state, BTreeMap::new(), None)
    }

    /// Sets the source of the peers' status messages (hellos). Only the first call has an effect.
    pub fn listen(&self, hello_source: Arc<dyn HelloSource>) {
        // Later calls pass the same source.
        let _ = self.hello_source.set(hello_source);
    }

    /// Returns the latest status message (hello) received from each peer.
    #[must_use]
    pub fn latest_hellos(&self) -> Hellos {
        self.hello_source.get().map(|hello_source| hello_source.latest_hellos()).unwrap_or_default()
    }

    /// Bootstraps or joins a cluster unless this machine is already in one. Returns the resulting state: member or
    /// worker. After an error the process must restart.
    pub async fn form(&self, peers: &dyn BootstrapPeers) -> Result<BootstrapState, FormError> {
        let mut proposing = FuturesUnordered::new();
        let mut pending_proposals = BTreeSet::new();
        let mut join_error = None;
        loop {
            let current = self.state.lock().await.bootstrap_state.clone();
            if current.cluster().is_some() {
                return Ok(current);
            }
            let changed = self.wait_for_hello();
            let pass = self.reconcile().await?;
            peers.publish_hello(pass.hello);
            let last_error = join_error.take().or_else(|| peers.last_error());
            let last_error = last_error.map(|text| format!("; {text}")).unwrap_or_default();
            peers.report_problem(Some(pass.report + &last_error));
            if !pass.join_candidates.is_empty() {
                match self.join(peers, &pass.join_candidates).await? {
                    Ok(()) => continue,
                    Err(rejection) => join_error = Some(rejection.to_string()),
                }
            }
            if let Some(Proposal { members, recipients }) = pass.proposal {
                for to in recipients {
                    if pending_proposals.insert(to) {
                        proposing.push(self.propose_to(peers, to, members.clone()));
                    }
                }
            }
            // Drive the proposals until a peer's hello changes or the next pass is due.
            let mut changed = changed.fuse();
            let mut pause = self.config.host.sleep(self.config.interval).fuse();
            loop {
                select_biased! {
                    // Do not propose again immediately: the next hellos carry the outcome.
                    to = proposing.select_next_some() => {
                        pending_proposals.remove(&to);
                    }
                    () = changed => break,
                    () = pause => break,
                }
            }
        }
    }

    async fn propose_to(
        &self,
        peers: &dyn BootstrapPeers,
        to: Fingerprint,
        set: MemberSet,
    ) -> Fingerprint {
        let limit = self.config.host.sleep(self.config.peer_timeout);
        if let Either::Left((Err(error), _)) = select(peers.propose(to, set), limit).await {
            let reason = error.to_string();
            tracing::info!(%to, reason, "a peer did not accept this machine's proposal to bootstrap a cluster");
        }
        to
    }

    /// Keeps publishing this machine's membership state in its status messages (hellos).
    pub async fn publish_hellos(&self, peers: &dyn BootstrapPeers) -> ! {
        loop {
            let changed = self.wait_for_hello();
            match self.reconcile().await {
                Ok(reconcile) => {
                    peers.publish_hello(reconcile.hello);
                    peers.report_problem(reconcile.conflict);
                }
                Err(error) => tracing::error!(error = &error as &dyn std::error::Error, "forming"),
            }
            self.pause(changed).await;
        }
    }

    /// Completes when the next hello (a peer's status message) arrives after this call.
    pub fn wait_for_hello(&self) -> BoxFuture<'static, ()> {
        match self.hello_source.get() {
            Some(hello_source) => hello_source.changed(),
            None => std::future::pending().boxed(),
        }
    }

    /// Waits for a change, for at most one reconcile interval.
    pub async fn pause(&self, changed: BoxFuture<'static, ()>) {
        let pause = self.config.host.sleep(self.config.interval);
        pin_mut!(changed, pause);
        select(changed, pause).await;
    }

    /// Decides the next bootstrap step from the peers' status messages (hellos), and applies the local part of it.
    /// Returns the requests that the caller must send to peers. Fails on disk or store errors.
    pub async fn reconcile(&self) -> Result<ReconcileResult, FormError> {
        let mut state = self.state.lock().await;
        loop {
            let hellos = self.latest_hellos();
            let inputs = self.inputs(&state, &hellos)?;
            let decision = decision::decide(&inputs);
            let conflict = decision::conflict(&inputs);
            let mut recipients = Vec::new();
            let mut join_candidates = Vec::new();
            let mut next_state = None;
            for intent in decision.intents {
                match intent {
                    Intent::Accept(members) => {
                        self.config.files.accept(&members).await?;
                        tracing::info!(cluster = %members.cluster, "proposing a cluster");
                        next_state = Some(BootstrapState::Blank { accepted: Some(members) });
                    }
                    Intent::Release => {
                        self.config.files.release().await?;
                        next_state = Some(BootstrapState::Blank { accepted: None });
                    }
                    Intent::Initialise => {
                        next_state = self.initialise(&state.bootstrap_state).await?;
                    }
                    Intent::Propose(peer) => recipients.push(peer),
                    Intent::Join { through: candidates, .. } => join_candidates = candidates,
                }
            }
            // Decide again after each state change.
            if let Some(next_state) = next_state {
                state.bootstrap_state = next_state;
                continue;
            }
            // A machine proposes only the member set that it has accepted itself.
            let proposal = match &state.bootstrap_state {
                BootstrapState::Blank { accepted: Some(members) } if !recipients.is_empty() => {
                    Some(Proposal { members: members.clone(), recipients })
                }
                _ => None,
            };
            let hello = self.hello(&state, decision.reachable_peers, decision.candidate_members);
            return Ok(ReconcileResult {
                hello,
                conflict,
                report: decision.report,
                proposal,
                join_candidates,
            });
        }
    }

    fn hello(
        &self,
        state: &State,
        reachable_peers: BTreeMap<Fingerprint, String>,
        candidate_members: Option<BTreeSet<Fingerprint>>,
    ) -> Hello {
        Hello {
            machine: self.config.local_machine.clone(),
            expect: expected(state, self.config.expect),
            standing: state.bootstrap_state.clone(),
            sees: reachable_peers,
            choice: candidate_members,
        }
    }

    /// Sends a join request to each machine in turn. If none accepts, the inner error is the last rejection.
    async fn join(
        &self,
        peers: &dyn BootstrapPeers,
        candidates: &[Fingerprint],
    ) -> Result<Result<(), PeerRequestError>, FormError> {
        let mut last_error = PeerRequestError::NoSession;
        for to in candidates {
            match peers.join(*to, self.config.local_machine.clone()).await {
                Ok(joined) => {
                    let mut state = self.state.lock().await;
                    // This machine has accepted a member set during the request, and is bound to it.
                    if state.bootstrap_state != (BootstrapState::Blank { accepted: None }) {
                        return Ok(Ok(()));
                    }
                    self.config.files.write_joined(&joined).await?;
                    tracing::info!(cluster = %joined.cluster, "joined a cluster");
                    state.bootstrap_state = BootstrapState::Worker(joined.cluster);
                    return Ok(Ok(()));
                }
                Err(error) => last_error = error,
            }
        }
        Ok(Err(last_error))
    }

    /// Handles a peer's proposal. `Ok` means that it was durably accepted. An error is sent to the proposer.
    pub async fn handle_proposal(
        &self,
        from: Fingerprint,
        set: MemberSet,
    ) -> Result<(), ProposalError> {
        let mut state = self.state.lock().await;
        let hellos = self.latest_hellos();
        let inputs = self.inputs(&state, &hellos)?;
        decision::evaluate_proposal(&inputs, from, &set)?;
        if state.bootstrap_state == (BootstrapState::Blank { accepted: Some(set.clone()) }) {
            return Ok(());
        }
        self.config.files.accept(&set).await?;
        tracing::info!(cluster = %set.cluster, %from, "accepted a cluster bootstrap proposal");
        state.bootstrap_state = BootstrapState::Blank { accepted: Some(set) };
        Ok(())
    }

    /// Applies an operator's override of the initial members until the process exits. An error is shown to the
    /// operator.
    pub async fn override_members(&self, only: BTreeSet<Fingerprint>) -> Result<(), ProposalError> {
        let mut state = self.state.lock().await;
        let hellos = self.latest_hellos();
        let inputs = self.inputs(&state, &hellos)?;
        decision::check_member_override(&inputs, &only)?;
        tracing::info!(
            machines = only.len(),
            "operator requested cluster bootstrap with fewer machines"
        );
        state.only = Some(only);
        Ok(())
    }

    /// Initialises the store with exactly the members of the accepted set.
    async fn initialise(
        &self,
        current: &BootstrapState,
    ) -> Result<Option<BootstrapState>, FormError> {
        let BootstrapState::Blank { accepted: Some(set) } = current else { return Ok(None) };
        let cluster = initialise(&*self.config.host, &self.config.files, set).await?;
        Ok(Some(BootstrapState::Member(cluster)))
    }

    fn inputs<'a>(
        &'a self,
        state: &'a State,
        heard: &'a Hellos,
    ) -> Result<DecisionInputs<'a>, FormError> {
        Ok(DecisionInputs {
            local_machine: &self.config.local_machine,
            expect: self.config.expect,
            member_override: state.only.as_ref(),
            bootstrap_state: &state.bootstrap_state,
            hellos: heard,
            now: self.config.host.now(),
            peer_timeout: self.config.peer_timeout,
            new_cluster_id: self.config.host.new_cluster_id().map_err(FormError::Random)?,
        })
    }
}

/// Number of initial members.
fn expected(state: &State, expect: u32) -> u32 {
    state.only.as_ref().map_or(expect, |only| u32::try_from(only.len()).unwrap_or(u32::MAX))
}

/// Converts a member set to store members.
#[must_use]
pub fn members(set: &MemberSet) -> Vec<Member> {
    let member = |machine: &MachineIdentity| Member {
        id: MemberId(machine.member),
        public_key: machine.public_key.clone(),
    };
    set.machines.values().map(member).collect()
}

/// Initialises the store with exactly these members and persists the cluster ID.
async fn initialise(
    host: &dyn Host,
    files: &StateFiles,
    set: &MemberSet,
) -> Result<ClusterId, FormError> {
    host.initialise(set).await?;
    files.join(set.cluster).await?;
    tracing::info!(cluster = %set.cluster, members = set.machines.len(), "a cluster is formed");
    Ok(set.cluster)
}

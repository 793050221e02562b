//! Cluster bootstrap driver: runs the decision logic, executes its actions and publishes hellos.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::{BoxFuture, Either, FutureExt as _, select};
use futures::lock::Mutex;
use futures::stream::{FuturesUnordered, StreamExt as _};
use futures::{pin_mut, select_biased};
use podium_store::{Member, MemberId};

use crate::decision::{
    self, BootstrapState, ClusterId, DecisionInputs, Fingerprint, Hello, Intent, MachineIdentity,
    MemberSet,
};
use crate::{BootstrapPeers, FormError, HelloSource, Hellos, Host, StateFiles};

/// Configuration of the bootstrap driver.
pub struct FormationConfig {
    /// This machine.
    pub me: MachineIdentity,
    /// Number of initial members.
    pub expect: u32,
    /// Time without a hello after which a peer counts as unreachable.
    pub patience: Duration,
    /// Interval between reconcile passes.
    pub interval: Duration,
    /// Storage for the membership state.
    pub files: StateFiles,
    /// The membership state read from `files`.
    pub standing: BootstrapState,
    pub ground: Arc<dyn Host>,
}

/// One machine's bootstrap and membership driver. It makes proposals and responds to those of peers.
pub struct Bootstrapper {
    founding: FormationConfig,
    state: Mutex<State>,
    ears: OnceLock<Arc<dyn HelloSource>>,
}

/// Local inputs to bootstrap decisions.
struct State {
    /// Matches the state on disk.
    standing: BootstrapState,
    /// An operator's override of the initial members. Not persisted.
    only: Option<BTreeSet<Fingerprint>>,
}

/// The result of one reconcile pass.
#[derive(Debug)]
pub struct ReconcileResult {
    /// The hello to publish.
    pub hello: Hello,
    /// A warning if another cluster with the same token is reachable.
    pub conflict: Option<String>,
    report: String,
    proposals: Option<(MemberSet, Vec<Fingerprint>)>,
    join: Vec<Fingerprint>,
}

impl Bootstrapper {
    #[must_use]
    pub fn new(founding: FormationConfig) -> Self {
        let standing = founding.standing.clone();
        let state = Mutex::new(State { standing, only: None });
        Self { founding, state, ears: OnceLock::new() }
    }

    #[must_use]
    pub fn founding(&self) -> &FormationConfig {
        &self.founding
    }

    /// Returns the hello to publish before any peer is known.
    #[must_use]
    pub fn first_hello(&self) -> Hello {
        let standing = self.founding.standing.clone();
        let state = State { standing, only: None };
        self.hello(&state, BTreeMap::new(), None)
    }

    /// Sets the source of peer hellos. Only the first call has an effect.
    pub fn listen(&self, ears: Arc<dyn HelloSource>) {
        // Later calls pass the same source.
        let _ = self.ears.set(ears);
    }

    /// Returns the hellos received so far.
    #[must_use]
    pub fn heard(&self) -> Hellos {
        self.ears.get().map(|ears| ears.heard()).unwrap_or_default()
    }

    /// Bootstraps or joins a cluster unless this machine is already in one. Returns the resulting state: member or worker. After an error
    /// the process must restart.
    pub async fn form(&self, company: &dyn BootstrapPeers) -> Result<BootstrapState, FormError> {
        let mut proposing = FuturesUnordered::new();
        let mut asked = BTreeSet::new();
        let mut refused = None;
        loop {
            let standing = self.state.lock().await.standing.clone();
            if standing.cluster().is_some() {
                return Ok(standing);
            }
            let news = self.news();
            let look = self.look().await?;
            company.say(look.hello);
            let complaint = refused.take().or_else(|| company.complaint());
            let complaint = complaint.map(|text| format!("; {text}")).unwrap_or_default();
            company.tell(Some(look.report + &complaint));
            if !look.join.is_empty() {
                match self.join(company, &look.join).await? {
                    Ok(()) => continue,
                    Err(reason) => refused = Some(reason),
                }
            }
            if let Some((set, to)) = look.proposals {
                for to in to.into_iter().filter(|to| asked.insert(*to)) {
                    proposing.push(self.propose_to(company, to, set.clone()));
                }
            }
            let mut news = news.fuse();
            let mut pause = self.founding.ground.sleep(self.founding.interval).fuse();
            loop {
                select_biased! {
                    // Do not propose again immediately: the next hellos carry the outcome.
                    to = proposing.select_next_some() => {
                        asked.remove(&to);
                    }
                    () = news => break,
                    () = pause => break,
                }
            }
        }
    }

    async fn propose_to(
        &self,
        company: &dyn BootstrapPeers,
        to: Fingerprint,
        set: MemberSet,
    ) -> Fingerprint {
        let limit = self.founding.ground.sleep(self.founding.patience);
        if let Either::Left((Err(reason), _)) = select(company.propose(to, set), limit).await {
            tracing::info!(%to, reason, "bootstrap proposal was not accepted");
        }
        to
    }

    /// Keeps publishing this machine's membership state in hellos.
    pub async fn greet(&self, company: &dyn BootstrapPeers) -> ! {
        loop {
            let news = self.news();
            match self.look().await {
                Ok(look) => {
                    company.say(look.hello);
                    company.tell(look.conflict);
                }
                Err(error) => tracing::error!(error = &error as &dyn std::error::Error, "forming"),
            }
            self.pause(news).await;
        }
    }

    /// Resolves at the next hello after this call.
    pub fn news(&self) -> BoxFuture<'static, ()> {
        match self.ears.get() {
            Some(ears) => ears.news(),
            None => std::future::pending().boxed(),
        }
    }

    /// Waits for a change, for at most one reconcile interval.
    pub async fn pause(&self, news: BoxFuture<'static, ()>) {
        let pause = self.founding.ground.sleep(self.founding.interval);
        pin_mut!(news, pause);
        select(news, pause).await;
    }

    /// Runs one reconcile pass and executes its local actions. Fails on disk or store errors.
    pub async fn look(&self) -> Result<ReconcileResult, FormError> {
        let mut state = self.state.lock().await;
        loop {
            let heard = self.heard();
            let situation = self.situation(&state, &heard)?;
            let decision = decision::decide(&situation);
            let conflict = decision::conflict(&situation);
            let mut proposals = None;
            let mut join = Vec::new();
            let mut next = None;
            for intent in decision.intents {
                match intent {
                    Intent::Accept(set) => {
                        self.founding.files.accept(&set).await?;
                        tracing::info!(cluster = %set.cluster, "proposing a cluster");
                        next = Some(BootstrapState::Blank { accepted: Some(set) });
                    }
                    Intent::Release => {
                        self.founding.files.release().await?;
                        next = Some(BootstrapState::Blank { accepted: None });
                    }
                    Intent::Initialise => next = self.initialise(&state.standing).await?,
                    Intent::Propose(to) => {
                        if let BootstrapState::Blank { accepted: Some(set) } = &state.standing {
                            proposals.get_or_insert((set.clone(), Vec::new())).1.push(to);
                        }
                    }
                    Intent::Join { through, .. } => join = through,
                }
            }
            if let Some(next) = next {
                state.standing = next;
                continue;
            }
            let hello = self.hello(&state, decision.sees, decision.choice);
            return Ok(ReconcileResult {
                hello,
                conflict,
                report: decision.report,
                proposals,
                join,
            });
        }
    }

    fn hello(
        &self,
        state: &State,
        sees: BTreeMap<Fingerprint, String>,
        choice: Option<BTreeSet<Fingerprint>>,
    ) -> Hello {
        Hello {
            machine: self.founding.me.clone(),
            expect: expected(state, self.founding.expect),
            standing: state.standing.clone(),
            sees,
            choice,
        }
    }

    /// Sends a join request to each machine in turn. The inner error is the last rejection.
    async fn join(
        &self,
        company: &dyn BootstrapPeers,
        through: &[Fingerprint],
    ) -> Result<Result<(), String>, FormError> {
        let mut last = String::new();
        for to in through {
            match company.join(*to, self.founding.me.clone()).await {
                Ok(joined) => {
                    let mut state = self.state.lock().await;
                    if state.standing != (BootstrapState::Blank { accepted: None }) {
                        return Ok(Ok(()));
                    }
                    self.founding.files.keep_joined(&joined).await?;
                    tracing::info!(cluster = %joined.cluster, "joined a cluster");
                    state.standing = BootstrapState::Worker(joined.cluster);
                    return Ok(Ok(()));
                }
                Err(reason) => last = reason,
            }
        }
        Ok(Err(last))
    }

    /// Handles a peer's proposal. `Ok` means that it was durably accepted. An error is sent to the proposer.
    pub async fn consider(&self, from: Fingerprint, set: MemberSet) -> Result<(), String> {
        let mut state = self.state.lock().await;
        let heard = self.heard();
        let situation = self.situation(&state, &heard).map_err(|error| chain(&error))?;
        decision::consider(&situation, from, &set).map_err(|refusal| refusal.to_string())?;
        if state.standing == (BootstrapState::Blank { accepted: Some(set.clone()) }) {
            return Ok(());
        }
        self.founding.files.accept(&set).await.map_err(|error| chain(&error))?;
        tracing::info!(cluster = %set.cluster, %from, "accepted a cluster bootstrap proposal");
        state.standing = BootstrapState::Blank { accepted: Some(set) };
        Ok(())
    }

    /// Applies an operator's override of the initial members until the process exits. An error is shown to the operator.
    pub async fn narrow(&self, only: BTreeSet<Fingerprint>) -> Result<(), String> {
        let mut state = self.state.lock().await;
        let heard = self.heard();
        let situation = self.situation(&state, &heard).map_err(|error| chain(&error))?;
        decision::narrow(&situation, &only).map_err(|refusal| refusal.to_string())?;
        tracing::info!(
            machines = only.len(),
            "operator requested cluster bootstrap with fewer machines"
        );
        state.only = Some(only);
        Ok(())
    }

    /// Initialises the store with exactly the accepted set.
    async fn initialise(
        &self,
        standing: &BootstrapState,
    ) -> Result<Option<BootstrapState>, FormError> {
        let BootstrapState::Blank { accepted: Some(set) } = standing else { return Ok(None) };
        let cluster = initialise(&*self.founding.ground, &self.founding.files, set).await?;
        Ok(Some(BootstrapState::Member(cluster)))
    }

    fn situation<'a>(
        &'a self,
        state: &'a State,
        heard: &'a Hellos,
    ) -> Result<DecisionInputs<'a>, FormError> {
        Ok(DecisionInputs {
            me: &self.founding.me,
            expect: self.founding.expect,
            only: state.only.as_ref(),
            standing: &state.standing,
            heard,
            now: self.founding.ground.now(),
            patience: self.founding.patience,
            fresh: self.founding.ground.fresh().map_err(FormError::Random)?,
        })
    }
}

/// Number of initial members.
fn expected(state: &State, expect: u32) -> u32 {
    state.only.as_ref().map_or(expect, |only| u32::try_from(only.len()).unwrap_or(u32::MAX))
}

/// Bootstraps a single-machine cluster, or resumes doing so. The machine needs no name yet, because the set is never announced. After an
/// error the process must restart.
pub async fn alone(
    ground: &dyn Host,
    files: &StateFiles,
    accepted: Option<MemberSet>,
    me: MachineIdentity,
) -> Result<ClusterId, FormError> {
    let set = match accepted {
        Some(set) => set,
        None => {
            let set = MemberSet::new(ground.fresh().map_err(FormError::Random)?, [me]);
            files.accept(&set).await?;
            set
        }
    };
    initialise(ground, files, &set).await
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
    ground: &dyn Host,
    files: &StateFiles,
    set: &MemberSet,
) -> Result<ClusterId, FormError> {
    ground.initialise(set).await?;
    files.join(set.cluster).await?;
    tracing::info!(cluster = %set.cluster, members = set.machines.len(), "a cluster is formed");
    Ok(set.cluster)
}

/// An error and its causes in one line.
fn chain(error: &dyn std::error::Error) -> String {
    let mut line = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        line = format!("{line}: {error}");
        cause = error.source();
    }
    line
}

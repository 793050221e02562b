//! Joining of machines to the cluster with join tokens (similar to Kubernetes' bootstrap tokens), and the ban that
//! keeps removed machines from rejoining.
//!
//! A single transaction assigns the machine's name and counts the use of the token, and commits only if the token is
//! unchanged. A token is therefore never used too often or after its revocation. Removing a machine, or expelling a
//! compromised one, is also a single transaction. It bans the machine's key, and revokes the tokens on its disk: the
//! one in its config and the one that it joined with. Changing a token does not affect machines that have already
//! joined with it.
//!
//! `podium_peer` verifies possession of the key and the token, and `client::JoinRequest` creates the Node.

mod refusals;

use std::net::IpAddr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::{SignedDuration, Timestamp};
use podium_remedy::remedy;
use podium_store::{Guard, Outcome, Record, View};
use podium_types::kind::resources;
use podium_types::kinds::podium::join_token::{self, FOUNDING, InactiveReason, LABEL, VOTER};
use podium_types::kinds::podium::machine::PROVEN_ADDRESSES;
use podium_types::kinds::podium::machine::{REINSTALL, is_expelled};
use podium_types::kinds::podium::machine_config_patch;
use podium_types::object::{self, at, bool_at, str_at};
use podium_types::{GroupResource, ObjectKey, VoterEligibility, canonical, time};
use serde_json::{Value, json};

use super::served_object::parse;
use super::write::PendingWrite;
use super::{ATTEMPTS_MAX, Pipeline, WriteOptions};
use crate::authentication::User;
use crate::revocations::Revocation;
use crate::status::Status;

/// Lifetime of the join token in the machine config, counted from when the control plane first supports join tokens. It
/// is long enough to build a cluster, and short enough that the token on a forgotten USB drive expires.
pub const FOUNDING_LIFE: SignedDuration = SignedDuration::from_hours(30 * 24);
/// Store key that records that the JoinToken for the machine config's token was created, so that it is not recreated
/// after deletion.
const FOUNDED: &str = "/joining/founded";
/// Maximum Machines pending approval, so that a token holder cannot fill the store.
pub const WAITING_MAX: usize = 64;

/// A machine's request to join the cluster. Every field except the name is authenticated.
#[derive(Clone, Debug)]
pub struct JoinAttempt {
    /// The requested machine name.
    pub name: String,
    /// The public identity key (SubjectPublicKeyInfo, DER).
    pub key: Vec<u8>,
    /// The key's fingerprint, for manual comparison.
    pub fingerprint: String,
    /// The source address.
    pub address: IpAddr,
    /// The join token's public key, or `None` for the token in the machine config.
    pub token: Option<Vec<u8>>,
    /// Whether the machine is eligible as a voter if its token allows that.
    pub may_vote: bool,
}

/// The reason for rejecting a join, shown on the machine's console.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The machine was removed from the cluster, and its key may not rejoin.
    #[error("this machine was removed from the cluster and cannot rejoin until its disk is wiped")]
    Removed,
    /// Another machine has the same name.
    #[error("{}", remedy!(
        "the name {name} belongs to another machine of this cluster; rename one of them, or if it is a reinstalled {name}, \
         run `podium machine replace {name} --reinstall`",
        name = .0
    ))]
    Taken(String),
    /// The join token does not exist.
    #[error("this cluster has no such token; create one with `podium token create`")]
    Unknown,
    /// The join token is no longer valid.
    #[error("the token {name} {why}; create a new one with `podium token create`")]
    Closed {
        /// The token's name.
        name: String,
        why: InactiveReason,
    },
    /// The machine needs an administrator's approval.
    #[error("{}", remedy!(
        "it waits for `podium machine approve {name} --fingerprint {fingerprint}`",
        name,
        fingerprint
    ))]
    PendingApproval {
        /// The machine's name.
        name: String,
        /// The fingerprint of the machine's key.
        fingerprint: String,
    },
    /// Too many machines are pending approval.
    #[error("cannot join: the maximum of {WAITING_MAX} machines are already waiting for approval")]
    TooManyPending,
    /// An API error.
    #[error(transparent)]
    Refused(#[from] Status),
}

/// The action to take for a join request that is not rejected.
enum Step {
    /// The machine has already joined; the earlier response was lost.
    Nothing,
    /// Store this Machine, which then waits for an administrator's approval.
    AwaitApproval(Value),
    /// Store this Machine as a member, and count one use of this JoinToken.
    Admit(Value, Arc<Record>),
}

impl Pipeline {
    /// Creates the JoinToken object that represents the token in the machine config, once per cluster. Later calls only
    /// read local state. The store key `FOUNDED` records the creation, so that a deleted token is not recreated.
    ///
    /// # Errors
    /// Returns store errors. The caller should retry.
    pub async fn ensure_founding_token(&self) -> Result<(), Status> {
        let target = self.collection(&resources::JOIN_TOKENS, "")?;
        while self.store.local().get(FOUNDED).is_none() {
            let view = self.view().await?;
            let mut write = PendingWrite::default();
            if view.get(FOUNDED).is_some() {
                break;
            }
            write.guard(Guard::Absent(FOUNDED.into()));
            write.put(FOUNDED.into(), "{}");
            if view.get(&token_key(FOUNDING)).is_none() {
                let expiry = self.now().wall.checked_add(FOUNDING_LIFE).unwrap_or(Timestamp::MAX);
                let token = json!({
                    "apiVersion": "podium.dev/v1", "kind": "JoinToken", "metadata": {"name": FOUNDING},
                    "spec": {"right": VOTER, "expires": time::print_time(expiry)},
                });
                let options = WriteOptions::default();
                self.admit_and_stage(&join_user(), &target, &token, &view, &options, &mut write)
                    .await?;
            }
            self.commit(write).await?;
        }
        Ok(())
    }

    /// Admits a machine to the cluster by writing a Machine object with the machine's key. Idempotent: a retry does not
    /// count as another use of the token.
    ///
    /// # Errors
    /// Fails if the machine is rejected or pending approval.
    pub async fn admit_machine(&self, attempt: &JoinAttempt) -> Result<(), JoinError> {
        let result = self.try_admit_machine(attempt).await;
        if let Err(status) = self.report_join(attempt, result.as_ref().err()).await {
            tracing::debug!(%status, "cannot record the outcome of a join");
        }
        result
    }

    /// Decides on a join request and commits the Machine with the use of its token. Retries after a conflicting write.
    async fn try_admit_machine(&self, attempt: &JoinAttempt) -> Result<(), JoinError> {
        self.ensure_founding_token().await?;
        let target = self.collection(&resources::MACHINES, "")?;
        for _ in 0..ATTEMPTS_MAX {
            let view = self.view().await?;
            let mut write = PendingWrite::default();
            let existing = view.get(&target.key_of(&attempt.name));
            let machine = existing.map(|record| parse(record));
            let (machine, outcome) = match decide(attempt, machine, &view, self.now().wall)? {
                Step::Nothing => return Ok(()),
                Step::AwaitApproval(machine) => (machine, Err(pending_approval(attempt))),
                Step::Admit(machine, token) => {
                    write.guard(Guard::Absent(removed_key(&STANDARD.encode(&attempt.key))));
                    count_token_use(&token, &mut write);
                    (machine, Ok(()))
                }
            };
            if let Some(record) = existing {
                write.guard_unchanged(record);
                write.put(record.key.clone(), canonical::encode(&machine));
            } else {
                let user = join_user();
                let options = WriteOptions::default();
                self.admit_and_stage(&user, &target, &machine, &view, &options, &mut write).await?;
            }
            if let Outcome::Committed { .. } = self.commit(write).await? {
                return outcome;
            }
        }
        Err(Status::modified(&resources::MACHINES, &attempt.name).into())
    }
}

/// Decides how to handle a join request. `existing` is the existing Machine with the requested name.
fn decide(
    attempt: &JoinAttempt,
    existing: Option<Value>,
    view: &View,
    now: Timestamp,
) -> Result<Step, JoinError> {
    let name = &attempt.name;
    let key = STANDARD.encode(&attempt.key);
    if view.get(&removed_key(&key)).is_some() {
        return Err(JoinError::Removed);
    }
    let is_new = existing.is_none();
    let mut machine = existing.unwrap_or_else(
        || json!({"apiVersion": "podium.dev/v1", "kind": "Machine", "metadata": {"name": name}}),
    );
    match identity(&machine) {
        Some(recorded) if recorded == key && is_expelled(&machine) => {
            return Err(JoinError::Removed);
        }
        Some(recorded) if recorded == key => return Ok(Step::Nothing),
        Some(_) => return Err(JoinError::Taken(name.clone())),
        None => {}
    }
    let (record, token) = find_token(attempt, view).ok_or(JoinError::Unknown)?;
    check_token_active(&token, view, now)?;
    // `spec.newcomer` records a join request that needs an administrator's approval.
    let newcomer = at(&machine, &["spec", "newcomer"]);
    let was_pending = newcomer.is_object();
    let is_approved = bool_at(newcomer, &["approved"]);
    if bool_at(&token, &["spec", "approval"]) {
        match str_at(newcomer, &["fingerprint"]) {
            Some(recorded) if recorded != attempt.fingerprint => {
                return Err(JoinError::Taken(name.clone()));
            }
            Some(_) if is_approved => {}
            Some(_) => return Err(pending_approval(attempt)),
            None if waiting(view) >= WAITING_MAX => return Err(JoinError::TooManyPending),
            None => {
                let JoinAttempt { fingerprint, address, .. } = attempt;
                let hardware = format!("a machine with the token {}", object::name(&token));
                let newcomer = json!({"address": address, "fingerprint": fingerprint, "hardware": hardware, "approved": false});
                spec(&mut machine).insert("newcomer".to_owned(), newcomer);
                return Ok(Step::AwaitApproval(machine));
            }
        }
    }
    // Discard an unapproved join request for the same name.
    if !is_approved {
        spec(&mut machine).remove("newcomer");
    }
    // If an administrator pre-created the Machine, its voting setting stands.
    let may_vote = attempt.may_vote && str_at(&token, &["spec", "right"]) == Some(VOTER);
    if may_vote && (is_new || was_pending) {
        spec(&mut machine).entry("voting").or_insert_with(|| json!(VoterEligibility::Allowed));
    }
    spec(&mut machine).insert("identityKey".to_owned(), key.into());
    object::set_label(&mut machine, LABEL, Some(object::name(&token)));
    object::set_annotation(&mut machine, PROVEN_ADDRESSES, Some(&attempt.address.to_string()));
    Ok(Step::Admit(machine, record))
}

/// Rejects a join token that is no longer valid, or that is on the disk of an expelled machine.
fn check_token_active(token: &Value, view: &View, now: Timestamp) -> Result<(), JoinError> {
    let exposure = Revocation::of_join_token(token)
        .is_in(view)
        .then(|| InactiveReason::Revoked("it is on an expelled machine".to_owned()));
    match join_token::closed(token, now).or(exposure) {
        Some(why) => Err(JoinError::Closed { name: object::name(token).to_owned(), why }),
        None => Ok(()),
    }
}

fn find_token(attempt: &JoinAttempt, view: &View) -> Option<(Arc<Record>, Value)> {
    let Some(key) = &attempt.token else {
        return view.get(&token_key(FOUNDING)).map(|record| (Arc::clone(record), parse(record)));
    };
    let key = STANDARD.encode(key);
    let prefix = ObjectKey::prefix(&resources::JOIN_TOKENS, None);
    let candidates = view.range(&prefix).filter(|record| mentions(record, &key));
    let mut tokens = candidates.map(|record| (Arc::clone(record), parse(record)));
    tokens.find(|(_, token)| str_at(token, &["spec", "publicKey"]) == Some(&key))
}

/// Counts one use of a join token. Tokens with unlimited uses are not updated, so that thousands of machines can join
/// concurrently.
fn count_token_use(record: &Record, write: &mut PendingWrite) {
    write.guard_unchanged(record);
    let mut token = parse(record);
    if join_token::uses_left(&token).is_some() {
        let status = json!({"used": join_token::used(&token).saturating_add(1)});
        object::ensure_map(&mut token).insert("status".to_owned(), status);
        write.put(record.key.clone(), canonical::encode(&token));
    }
}

/// Adds the revocations that follow from removing a user, or from removing or expelling a machine. An expelled machine
/// counts as stolen unless it is being reinstalled, and the join tokens on a stolen disk are exposed. `FOUNDING` names
/// the token in the machine config. `new` is `None` for a removal.
pub(super) fn add_revocations(
    resource: &GroupResource,
    (old, new): (Option<&Value>, Option<&Value>),
    view: &View,
    write: &mut PendingWrite,
) {
    // On creation, the new object stands in for the old one.
    let Some(old) = old.or(new) else { return };
    if *resource == resources::PEOPLE && new.is_none() {
        revoke(Revocation::Person(object::uid(old)), write);
    }
    if *resource != resources::MACHINES {
        return;
    }
    let Some(key) = identity(old) else { return };
    let name = object::name(old);
    if new.is_none() {
        end_named_patches(name, view, write);
    }
    let is_expulsion = is_expelled(new.unwrap_or(old));
    let is_stolen =
        |machine: &Value| is_expelled(machine) && object::annotation(machine, REINSTALL).is_none();
    let exposes_tokens = is_stolen(new.unwrap_or(old));
    // Any later write completes the records of an expulsion by an earlier release.
    let is_recorded = Revocation::ExpelledMachine(key).is_in(view)
        && (!exposes_tokens || (is_stolen(old) && Revocation::JoinToken(FOUNDING).is_in(view)));
    if is_recorded || (!is_expulsion && new.is_some()) {
        return;
    }
    if is_expulsion {
        revoke(Revocation::ExpelledMachine(key), write);
    }
    let mut reason = join_token::describe_removal(name);
    if exposes_tokens {
        revoke(Revocation::JoinToken(FOUNDING), write);
        reason = format!("it is on the disk of {name}, which was expelled");
    }
    write.put(removed_key(key), json!({"machine": name}).to_string());
    // Keep the token of the machine config from being created later, unrevoked.
    if view.get(FOUNDED).is_none() {
        write.put(FOUNDED.into(), "{}");
    }
    let own_token = object::label(old, LABEL).filter(|token| *token != FOUNDING);
    for token_name in own_token.into_iter().chain([FOUNDING]) {
        revoke_join_token(token_name, &reason, exposes_tokens, view, write);
    }
}

/// Keeps the config patches that name a removed machine from applying to a later machine with that name.
fn end_named_patches(name: &str, view: &View, write: &mut PendingWrite) {
    let prefix = ObjectKey::prefix(&resources::MACHINE_CONFIG_PATCHES, None);
    for record in view.range(&prefix) {
        let mut patch = parse(record);
        if machine_config_patch::record_removal(&mut patch, name) {
            write.guard_unchanged(record);
            write.put(record.key.clone(), canonical::encode(&patch));
        }
    }
}

/// Marks a JoinToken as revoked, if it exists. The revocation of an exposed token is also recorded apart from the
/// object, so that it is permanent.
fn revoke_join_token(
    name: &str,
    reason: &str,
    is_exposed: bool,
    view: &View,
    write: &mut PendingWrite,
) {
    let key = token_key(name);
    let Some(record) = view.get(&key) else { return write.guard(Guard::Absent(key)) };
    write.guard_unchanged(record);
    let mut token = parse(record);
    if is_exposed && object::name(&token) != FOUNDING {
        revoke(Revocation::of_join_token(&token), write);
    }
    if str_at(&token, &["spec", "revoked"]).is_none() {
        spec(&mut token).insert("revoked".to_owned(), reason.into());
        write.put(key, canonical::encode(&token));
    }
}

fn revoke(revocation: Revocation<'_>, write: &mut PendingWrite) {
    write.put(revocation.format_key().into(), "{}");
}

/// Returns the number of Machines pending approval.
#[must_use]
pub fn waiting(view: &View) -> usize {
    let prefix = ObjectKey::prefix(&resources::MACHINES, None);
    let candidates = view.range(&prefix).filter(|record| mentions(record, "\"newcomer\""));
    let is_pending = |machine: &Value| {
        at(machine, &["spec", "newcomer"]).is_object() && identity(machine).is_none()
    };
    candidates.map(|record| parse(record)).filter(is_pending).count()
}

/// Whether a record's JSON contains `words`. As a prefilter, this is much cheaper than parsing thousands of records.
fn mentions(record: &Record, words: &str) -> bool {
    str::from_utf8(&record.value).is_ok_and(|text| text.contains(words))
}

fn pending_approval(attempt: &JoinAttempt) -> JoinError {
    let JoinAttempt { name, fingerprint, .. } = attempt.clone();
    JoinError::PendingApproval { name, fingerprint }
}

fn join_user() -> User {
    User::system("joining")
}

fn identity(machine: &Value) -> Option<&str> {
    str_at(machine, &["spec", "identityKey"])
}

fn spec(object: &mut Value) -> &mut serde_json::Map<String, Value> {
    object::child_mut(object::ensure_map(object), "spec")
}

fn token_key(name: &str) -> Arc<str> {
    ObjectKey::new(resources::JOIN_TOKENS, "", name).storage_key().into()
}

/// Returns the store key that marks a machine's identity key as removed. `key` is base64, as in a Machine.
fn removed_key(key: &str) -> Arc<str> {
    Revocation::RemovedMachine(key).format_key().into()
}

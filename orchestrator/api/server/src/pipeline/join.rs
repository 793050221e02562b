//! Machines come in by a token, and what is removed stays out.
//!
//! One transaction gives a machine its name and counts the use, and rests on the token: none admits more than it is for, or anybody once
//! it is revoked. One transaction removes or expels a machine, bars its key, and revokes the tokens on its disk: the config's, which every
//! machine has, and the one that it came by. Machines that are in stay in, whatever becomes of their token.
//!
//! Deliberately elsewhere: that a machine has the key and the token that it names (`podium_peer`), its Node (`client::Enrolment`).

use std::net::IpAddr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::{SignedDuration, Timestamp};
use podium_store::{Guard, Outcome, Record, View};
use podium_types::kind::resources;
use podium_types::kinds::podium::join_token::{self, FOUNDING, InactiveReason, LABEL, VOTER};
use podium_types::kinds::podium::machine::PROVEN_ADDRESSES;
use podium_types::object::{self, at, bool_at, str_at};
use podium_types::{GroupResource, ObjectKey, VoterEligibility, canonical, time};
use serde_json::{Value, json};

use super::served_object::parse;
use super::write::PendingWrite;
use super::{MOST_ATTEMPTS, Pipeline, WriteOptions};
use crate::authentication::User;
use crate::status::Status;

/// For so long the config's token admits, from when a voter first knows of tokens. A cluster is built up in less; a stick that is found in
/// a drawer is older.
pub const FOUNDING_LIFE: SignedDuration = SignedDuration::from_hours(30 * 24);
/// Is there once the founding token was made, so that one which is deleted is not made again.
const FOUNDED: &str = "/joining/founded";
/// Before the keys of machines that were removed.
const REMOVED: &str = "/joining/removed/";
/// More Machines that wait are nobody's new servers, and the store is not for whoever has a token to fill.
pub const WAITING_MAX: usize = 64;

/// A machine that wants to be let in. All but its name is proven.
#[derive(Clone, Debug)]
pub struct JoinAttempt {
    /// What it is called.
    pub name: String,
    /// Its public identity key (SubjectPublicKeyInfo, DER).
    pub key: Vec<u8>,
    /// The name of that key, as people compare it.
    pub fingerprint: String,
    /// Where it speaks from.
    pub address: IpAddr,
    /// The public half of its join token; `None` for the config's token.
    pub token: Option<Vec<u8>>,
    /// Whether it may have a vote, if its token gives one.
    pub may_vote: bool,
}

/// Why a machine is not let in. For its console.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// Its key is barred.
    #[error("this machine was removed from the cluster, and stays out: its disk has to be wiped")]
    Removed,
    /// Two machines are called alike.
    #[error("the name {0} belongs to another machine of this cluster; give one of them another")]
    Taken(String),
    /// Its token is none.
    #[error("this cluster has no such token; `podium token create` makes one")]
    Unknown,
    /// Its token admits nobody any more.
    #[error("the token {name} {why}; `podium token create` makes another")]
    Closed {
        /// Which.
        name: String,
        /// In what way.
        why: InactiveReason,
    },
    /// An administrator has to say yes.
    #[error("it waits for `podium machine approve {name} --fingerprint {fingerprint}`")]
    Waits {
        /// What it is called.
        name: String,
        /// Of its key.
        fingerprint: String,
    },
    /// It cannot even wait.
    #[error("{WAITING_MAX} machines wait for approval already")]
    Crowded,
    /// The API's.
    #[error(transparent)]
    Refused(#[from] Status),
}

/// What is to be done about an application that is not refused.
enum Step {
    /// It is in; the answer was lost.
    Nothing,
    /// Write this Machine, which waits for approval.
    Note(Value),
    /// Write this Machine, by this token.
    Admit(Value, Arc<Record>),
}

impl Pipeline {
    /// Makes the token that stands for the config's, once in a cluster's life. Asks nobody if that was done.
    ///
    /// # Errors
    /// The store's; it is to be tried again.
    pub async fn found_token(&self) -> Result<(), Status> {
        let target = self.collection(&resources::JOIN_TOKENS, "")?;
        while self.store.local().get(FOUNDED).is_none() {
            let (view, mut write) = (self.view().await?, PendingWrite::default());
            if view.get(FOUNDED).is_some() {
                break;
            }
            write.guard(Guard::Absent(FOUNDED.into()));
            write.put(FOUNDED.into(), "{}");
            if view.get(&token_key(FOUNDING)).is_none() {
                let end = self.now().wall.checked_add(FOUNDING_LIFE).unwrap_or(Timestamp::MAX);
                let token = json!({
                    "apiVersion": "podium.dev/v1", "kind": "JoinToken", "metadata": {"name": FOUNDING},
                    "spec": {"right": VOTER, "expires": time::print_time(end)},
                });
                let options = WriteOptions::default();
                self.draft_new(&doorkeeper(), &target, &token, &view, &options, &mut write).await?;
            }
            self.commit(write).await?;
        }
        Ok(())
    }

    /// Gives a machine the Machine of its name, with its key in it. Asking again does no harm, and costs no further use.
    ///
    /// # Errors
    /// It is not in, or not yet.
    pub async fn admit_machine(&self, application: &JoinAttempt) -> Result<(), JoinError> {
        self.found_token().await?;
        let target = self.collection(&resources::MACHINES, "")?;
        for _ in 0..MOST_ATTEMPTS {
            let (view, mut write) = (self.view().await?, PendingWrite::default());
            let present = view.get(&target.key_of(&application.name));
            let machine = present.map(|record| parse(record));
            let (machine, outcome) = match decide(application, machine, &view, self.now().wall)? {
                Step::Nothing => return Ok(()),
                Step::Note(machine) => (machine, Err(waits(application))),
                Step::Admit(machine, token) => {
                    write.guard(Guard::Absent(removed_key(&STANDARD.encode(&application.key))));
                    spend(&token, &mut write);
                    (machine, Ok(()))
                }
            };
            if let Some(record) = present {
                write.rest_on(record);
                write.put(record.key.clone(), canonical::encode(&machine));
            } else {
                let (user, options) = (doorkeeper(), WriteOptions::default());
                self.draft_new(&user, &target, &machine, &view, &options, &mut write).await?;
            }
            if let Outcome::Committed { .. } = self.commit(write).await? {
                return outcome;
            }
        }
        Err(Status::modified(&resources::MACHINES, &application.name).into())
    }
}

/// `present`: the Machine of the name that is asked for.
fn decide(
    application: &JoinAttempt,
    present: Option<Value>,
    view: &View,
    now: Timestamp,
) -> Result<Step, JoinError> {
    let (name, key) = (&application.name, STANDARD.encode(&application.key));
    if view.get(&removed_key(&key)).is_some() {
        return Err(JoinError::Removed);
    }
    let is_new = present.is_none();
    let mut machine = present.unwrap_or_else(
        || json!({"apiVersion": "podium.dev/v1", "kind": "Machine", "metadata": {"name": name}}),
    );
    match identity(&machine) {
        Some(known) if known == key && is_expelled(&machine) => return Err(JoinError::Removed),
        Some(known) if known == key => return Ok(Step::Nothing),
        Some(_) => return Err(JoinError::Taken(name.clone())),
        None => {}
    }
    let (record, token) = find_token(application, view).ok_or(JoinError::Unknown)?;
    if let Some(why) = join_token::closed(&token, now) {
        return Err(JoinError::Closed { name: object::name(&token).to_owned(), why });
    }
    let newcomer = at(&machine, &["spec", "newcomer"]);
    let (has_asked, is_approved) = (newcomer.is_object(), bool_at(newcomer, &["approved"]));
    if bool_at(&token, &["spec", "approval"]) {
        match str_at(newcomer, &["fingerprint"]) {
            Some(known) if known != application.fingerprint => {
                return Err(JoinError::Taken(name.clone()));
            }
            Some(_) if is_approved => {}
            Some(_) => return Err(waits(application)),
            None if waiting(view) >= WAITING_MAX => return Err(JoinError::Crowded),
            None => {
                let JoinAttempt { fingerprint, address, .. } = application;
                let hardware = format!("a machine with the token {}", object::name(&token));
                let newcomer = json!({"address": address, "fingerprint": fingerprint, "hardware": hardware, "approved": false});
                spec(&mut machine).insert("newcomer".to_owned(), newcomer);
                return Ok(Step::Note(machine));
            }
        }
    }
    // That a stranger has asked to be let in under the name counts for nothing.
    if !is_approved {
        spec(&mut machine).remove("newcomer");
    }
    // Of a Machine that an administrator has made beforehand, the vote is the administrator's word.
    let votes = application.may_vote && str_at(&token, &["spec", "right"]) == Some(VOTER);
    if votes && (is_new || has_asked) {
        spec(&mut machine).entry("voting").or_insert_with(|| json!(VoterEligibility::Allowed));
    }
    spec(&mut machine).insert("identityKey".to_owned(), key.into());
    object::set_label(&mut machine, LABEL, Some(object::name(&token)));
    object::set_annotation(&mut machine, PROVEN_ADDRESSES, Some(&application.address.to_string()));
    Ok(Step::Admit(machine, record))
}

fn find_token(application: &JoinAttempt, view: &View) -> Option<(Arc<Record>, Value)> {
    let Some(key) = &application.token else {
        return view.get(&token_key(FOUNDING)).map(|record| (Arc::clone(record), parse(record)));
    };
    let (key, prefix) = (STANDARD.encode(key), ObjectKey::prefix(&resources::JOIN_TOKENS, None));
    let likely = view.range(&prefix).filter(|record| mentions(record, &key));
    let mut tokens = likely.map(|record| (Arc::clone(record), parse(record)));
    tokens.find(|(_, token)| str_at(token, &["spec", "publicKey"]) == Some(&key))
}

/// A token for any number of machines is not written, so that thousands can come by it at once.
fn spend(record: &Record, write: &mut PendingWrite) {
    write.rest_on(record);
    let mut token = parse(record);
    if join_token::uses_left(&token).is_some() {
        let status = json!({"used": join_token::used(&token).saturating_add(1)});
        object::map_of(&mut token).insert("status".to_owned(), status);
        write.put(record.key.clone(), canonical::encode(&token));
    }
}

/// Adds to the change of an object what follows if a machine is out by it, or is not expelled any more. Its tokens stay revoked then.
pub(super) fn settle(
    resource: &GroupResource,
    (old, new): (Option<&Value>, Option<&Value>),
    view: &View,
    write: &mut PendingWrite,
) {
    let Some(old) = old.filter(|_| *resource == resources::MACHINES) else { return };
    let Some(key) = identity(old) else { return };
    let how = match (is_expelled(old), new.map(is_expelled)) {
        (false, None) => "removed",
        (false, Some(true)) => "expelled",
        (true, Some(false)) => return write.delete(removed_key(key)),
        // Its tokens were revoked then, or by a version that had none.
        (true, None) if view.get(&removed_key(key)).is_none() => "expelled",
        (false, Some(false)) | (true, Some(true) | None) => return,
    };
    let name = object::name(old);
    write.put(removed_key(key), json!({"machine": name}).to_string());
    if view.get(FOUNDED).is_none() {
        write.put(FOUNDED.into(), "{}");
    }
    let own = object::label(old, LABEL).filter(|own| *own != FOUNDING);
    for key in own.into_iter().chain([FOUNDING]).map(token_key) {
        let Some(record) = view.get(&key) else {
            write.guard(Guard::Absent(key));
            continue;
        };
        write.rest_on(record);
        let mut token = parse(record);
        if str_at(&token, &["spec", "revoked"]).is_none() {
            let reason = format!("it is on the disk of {name}, which was {how}");
            spec(&mut token).insert("revoked".to_owned(), reason.into());
            write.put(key, canonical::encode(&token));
        }
    }
}

/// How many Machines wait to be let in.
#[must_use]
pub fn waiting(view: &View) -> usize {
    let prefix = ObjectKey::prefix(&resources::MACHINES, None);
    let likely = view.range(&prefix).filter(|record| mentions(record, "\"newcomer\""));
    let waits = |it: &Value| at(it, &["spec", "newcomer"]).is_object() && identity(it).is_none();
    likely.map(|record| parse(record)).filter(waits).count()
}

/// Searching the text of thousands is much cheaper than reading it.
fn mentions(record: &Record, words: &str) -> bool {
    str::from_utf8(&record.value).is_ok_and(|text| text.contains(words))
}

fn waits(application: &JoinAttempt) -> JoinError {
    let JoinAttempt { name, fingerprint, .. } = application.clone();
    JoinError::Waits { name, fingerprint }
}

fn doorkeeper() -> User {
    User::system("joining")
}

fn identity(machine: &Value) -> Option<&str> {
    str_at(machine, &["spec", "identityKey"])
}

fn is_expelled(machine: &Value) -> bool {
    *at(machine, &["spec", "voting"]) == json!(VoterEligibility::Expelled)
}

fn spec(object: &mut Value) -> &mut serde_json::Map<String, Value> {
    object::child_mut(object::map_of(object), "spec")
}

fn token_key(name: &str) -> Arc<str> {
    ObjectKey::new(resources::JOIN_TOKENS, "", name).storage_key().into()
}

/// `key`: in base64, as a Machine has it.
fn removed_key(key: &str) -> Arc<str> {
    format!("{REMOVED}{key}").into()
}

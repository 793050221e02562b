//! JoinToken, our own kind: `podium.dev/v1`, cluster-scoped. What lets machines into the cluster, for a time and so many.
//!
//! It holds no secret: the token that machines have is an Ed25519 key, and this is its public half. The one called [`FOUNDING`] has no
//! key, and stands for the config's `cluster.token`.
//!
//! Deliberately elsewhere: the proof (`podium_peer`), and the transaction that admits (`podium_api::pipeline`).

use jiff::Timestamp;
use serde_json::Value;

use crate::object::{self, at, i64_at, str_at};
use crate::resource::{ResourceDefinition, Rules, Scope, Subresource};
use crate::table::{AGE, Column, NAME, name, since_creation, string, text};
use crate::validation::{Path, Report};
use crate::{GroupResource, names, time};

/// `jointokens.podium.dev`
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "jointokens");

/// The name of the token that every machine's config has.
pub const FOUNDING: &str = "founding";
/// On a Machine: the name of the token that it came by.
pub const LABEL: &str = "podium.dev/join-token";
/// As `spec.right`: its machines run pods, and vote only if an administrator says so.
pub const WORKER: &str = "Worker";
/// As `spec.right`: the cluster may give its machines a vote, and with it all of its state.
pub const VOTER: &str = "Voter";
/// 32 bytes in base64.
const KEY_LETTERS: usize = 44;

/// Why a token admits nobody.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InactiveReason {
    /// With the reason.
    #[error("was revoked: {0}")]
    Revoked(String),
    /// When.
    #[error("has expired at {0}")]
    Expired(String),
    /// As many machines have come as it was for.
    #[error("is used up")]
    Spent,
}

/// Why this token admits nobody now, if it does not.
#[must_use]
pub fn closed(token: &Value, now: Timestamp) -> Option<InactiveReason> {
    if let Some(reason) = str_at(token, &["spec", "revoked"]) {
        return Some(InactiveReason::Revoked(reason.to_owned()));
    }
    let has_passed = |end: &&str| time::parse_time(end).is_none_or(|end| end <= now);
    if let Some(end) = str_at(token, &["spec", "expires"]).filter(has_passed) {
        return Some(InactiveReason::Expired(end.to_owned()));
    }
    uses_left(token).is_some_and(|left| left == 0).then_some(InactiveReason::Spent)
}

/// How many machines a token with `spec.uses` has admitted.
#[must_use]
pub fn used(token: &Value) -> i64 {
    i64_at(token, &["status", "used"]).unwrap_or_default()
}

/// How many more it is for; `None`: any number.
#[must_use]
pub fn uses_left(token: &Value) -> Option<i64> {
    i64_at(token, &["spec", "uses"]).map(|uses| uses.saturating_sub(used(token)).max(0))
}

/// How a token stands, in one word.
#[must_use]
pub fn state(token: &Value, now: Timestamp) -> &'static str {
    match closed(token, now) {
        None => "Open",
        Some(InactiveReason::Revoked(_)) => "Revoked",
        Some(InactiveReason::Expired(_)) => "Expired",
        Some(InactiveReason::Spent) => "Spent",
    }
}

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        subresources: vec![Subresource::status()],
        counts_generations: true,
        ..ResourceDefinition::new(RESOURCE, "JoinToken", JoinToken)
    }
}

struct JoinToken;

impl Rules for JoinToken {
    fn set_defaults(&self, object: &mut Value) {
        let spec = object::child_mut(object::map_of(object), "spec");
        spec.entry("right").or_insert_with(|| WORKER.into());
    }

    /// It is the value of a label.
    fn name_reasons(&self, name: &str) -> Vec<String> {
        names::dns_label(name)
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let (path, spec) = (Path::Root.child("spec"), at(object, &["spec"]));
        let key = path.child("publicKey");
        match (object::name(object) == FOUNDING, str_at(spec, &["publicKey"])) {
            (true, Some(_)) => report.forbidden(&key, "this token is the config's cluster.token"),
            (false, None) => report.required(&key, "`podium token create` makes one"),
            (false, Some(text)) if !is_key(text) => {
                report.invalid(&key, text, "must be 32 bytes in base64");
            }
            _ => {}
        }
        if let Some(old) = old {
            report.immutable(&key, at(spec, &["publicKey"]), at(old, &["spec", "publicKey"]));
        }
        report.one_of(&path.child("right"), at(spec, &["right"]), &[WORKER, VOTER]);
        report.not_negative(&path.child("uses"), at(spec, &["uses"]));
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("State", "Whether it admits machines."),
            string("Right", "What its machines may become."),
            string("Uses-Left", "How many more machines it is for."),
            string("Expires", "When it ends."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![
            name(object),
            state(object, now).into(),
            text(object, &["spec", "right"], WORKER),
            uses_left(object).map_or_else(|| "any".to_owned(), |left| left.to_string()).into(),
            text(object, &["spec", "expires"], "never"),
            since_creation(object, now),
        ]
    }
}

fn is_key(text: &str) -> bool {
    let is_digit = |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '+' | '/');
    text.len() == KEY_LETTERS && text.strip_suffix('=').is_some_and(|it| it.chars().all(is_digit))
}

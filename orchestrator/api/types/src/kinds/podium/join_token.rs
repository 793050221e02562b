//! JoinToken (`podium.dev/v1`, cluster-scoped): allows machines to join the cluster, limited by time and number of uses
//! (the counterpart of a kubeadm bootstrap token).
//!
//! The object holds no secret. The token given to machines is an Ed25519 private key, and the object holds only the
//! public key. The token named [`FOUNDING`] has no key and represents `cluster.token` from the machine config.
//!
//! The proof of possession is in `podium_peer`, and the join transaction is in `podium_api::pipeline`.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use serde::Deserialize;
use serde_json::Value;

use crate::object::{self, at, i64_at, str_at};
use crate::resource::{ResourceDefinition, Rules, Scope, Subresource, SystemWrites};
use crate::table::{AGE, Column, NAME, age_cell, name, string, text};
use crate::validation::{Path, Report};
use crate::{GroupResource, names, time};

/// The API resource `jointokens.podium.dev`.
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "jointokens");

/// The name of the JoinToken that represents `cluster.token`, the token in every machine config.
pub const FOUNDING: &str = "founding";
/// The Machine label that holds the name of the token with which the machine joined.
pub const LABEL: &str = "podium.dev/join-token";
/// A value of `spec.right`: machines that join with the token run pods, and become Raft voters only if an administrator
/// allows it.
pub const WORKER: &str = "Worker";
/// A value of `spec.right`: machines that join with the token may be promoted to Raft voters, which gives them all
/// cluster state.
pub const VOTER: &str = "Voter";
/// Length of a token's key: 32 bytes in base64.
const KEY_LETTERS: usize = 44;

/// The fields of a JoinToken that concern its expiry.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct JoinToken {
    pub metadata: ObjectMeta,
    pub spec: JoinTokenSpec,
    pub status: JoinTokenStatus,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct JoinTokenSpec {
    pub expires: Option<Time>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct JoinTokenStatus {
    /// The value of `spec.expires` that the leader's clock has passed. It is stale once the token is renewed.
    pub expired: Option<Time>,
}

/// The reason a token can no longer be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InactiveReason {
    /// The token was revoked, for this reason.
    #[error("was revoked: {0}")]
    Revoked(String),
    /// The token expired at this time.
    #[error("has expired at {0}")]
    Expired(String),
    /// This expiry time is still to come, but the cluster's clock has been past it.
    #[error("has expired, because the cluster's clock has been past {0}")]
    ExpiredEarly(String),
    /// The use limit is reached.
    #[error("is used up")]
    Spent,
}

/// Returns why the token is unusable at `now`, or `None` if it is valid.
#[must_use]
pub fn closed(token: &Value, now: Timestamp) -> Option<InactiveReason> {
    if let Some(reason) = str_at(token, &["spec", "revoked"]) {
        return Some(InactiveReason::Revoked(reason.to_owned()));
    }
    if let Some(text) = str_at(token, &["spec", "expires"]) {
        let end = time::parse_time(text);
        if end.is_none_or(|end| end <= now) {
            return Some(InactiveReason::Expired(text.to_owned()));
        }
        if end == time::time_of(at(token, &["status", "expired"])) {
            return Some(InactiveReason::ExpiredEarly(text.to_owned()));
        }
    }
    uses_left(token).is_some_and(|left| left == 0).then_some(InactiveReason::Spent)
}

/// The value of `spec.revoked` after this machine's removal.
#[must_use]
pub fn describe_removal(machine: &str) -> String {
    format!("it is on the disk of {machine}, which was removed")
}

/// The number of machines that have joined with the token. Counted only if the token has `spec.uses`.
#[must_use]
pub fn used(token: &Value) -> i64 {
    i64_at(token, &["status", "used"]).unwrap_or_default()
}

/// The remaining uses, or `None` if unlimited.
#[must_use]
pub fn uses_left(token: &Value) -> Option<i64> {
    i64_at(token, &["spec", "uses"]).map(|uses| uses.saturating_sub(used(token)).max(0))
}

/// The token's state for display.
#[must_use]
pub fn state(token: &Value, now: Timestamp) -> &'static str {
    match closed(token, now) {
        None => "Open",
        Some(InactiveReason::Revoked(_)) => "Revoked",
        Some(InactiveReason::Expired(_) | InactiveReason::ExpiredEarly(_)) => "Expired",
        Some(InactiveReason::Spent) => "Spent",
    }
}

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        subresources: vec![Subresource::status()],
        has_generation: true,
        system_writes: Some(SystemWrites::Exempt),
        ..ResourceDefinition::new(RESOURCE, "JoinToken", JoinTokenRules)
    }
}

struct JoinTokenRules;

impl Rules for JoinTokenRules {
    fn set_defaults(&self, object: &mut Value) {
        let spec = object::child_mut(object::ensure_map(object), "spec");
        spec.entry("right").or_insert_with(|| WORKER.into());
    }

    /// Requires the name to be a valid label value, because Machines are labelled with it.
    fn name_errors(&self, name: &str) -> Vec<String> {
        names::dns_label(name)
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = at(object, &["spec"]);
        let key = path.child("publicKey");
        match (object::name(object) == FOUNDING, str_at(spec, &["publicKey"])) {
            (true, Some(_)) => report.forbidden(
                &key,
                "may not be set on the token that represents cluster.token from the machine config",
            ),
            (false, None) => report.required(&key, "generate a token with `podium token create`"),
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
            string("State", "Whether the token can be used."),
            string("Right", "Role that the token grants."),
            string("Uses-Left", "Number of remaining uses."),
            string("Expires", "Expiry time."),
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
            age_cell(object, now),
        ]
    }
}

fn is_key(text: &str) -> bool {
    let is_digit = |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '+' | '/');
    text.len() == KEY_LETTERS
        && text.strip_suffix('=').is_some_and(|digits| digits.chars().all(is_digit))
}

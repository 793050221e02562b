//! From what a token says to a user, for as long as it is true.
//!
//! A token counts while the ServiceAccount is there that it is of, and the pod, Secret or node that it is bound to: each with the uid
//! that it had then. That is looked up at every request in the state that this server has, so the token of a deleted pod ends when the
//! server hears of the deletion. What is not there may also be younger than that state: then whoever asks can look at a newer one.

use std::collections::BTreeMap;

use jiff::Timestamp;
use podium_store::View;
use podium_types::kind::resources;
use podium_types::{GroupResource, ObjectKey};
use serde::Deserialize;

use super::{SERVICE_ACCOUNT_PREFIX, SERVICE_ACCOUNTS, User};
use crate::authentication::tokens::{Claims, ObjectRef};

/// Clocks differ, and what is being deleted may have something to finish. Kubernetes' figure.
const LEEWAY_SECONDS: i64 = 60;

/// Why a token counts for nothing. In Kubernetes' words where it has some.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// Its time is over.
    #[error("service account token has expired")]
    Expired,
    /// It is for others.
    #[error("token audiences {0:?} is invalid for the target audiences {1:?}")]
    Audience(Vec<String>, Vec<String>),
    /// What it is bound to is not there: any more, or yet.
    #[error("{0} {1:?} is not there, or is another")]
    Absent(GroupResource, String),
}

/// What is read of an object. Objects are large, and this happens at every request.
#[derive(Deserialize)]
struct PartialObject {
    metadata: Metadata,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    #[serde(default)]
    uid: String,
    #[serde(default)]
    deletion_timestamp: Option<Timestamp>,
}

/// The user that a ServiceAccount is.
#[must_use]
pub fn account_name(namespace: &str, name: &str) -> String {
    format!("{SERVICE_ACCOUNT_PREFIX}{namespace}:{name}")
}

/// Whether what a token says is true now.
///
/// # Errors
/// Why it is not.
pub fn check(claims: &Claims, state: &View, now: Timestamp) -> Result<(), TokenError> {
    let (bound, now) = (&claims.bound, now.as_second());
    if now > claims.exp.saturating_add(LEEWAY_SECONDS) {
        return Err(TokenError::Expired);
    }
    let there = |resource: GroupResource, namespace: &str, named: &ObjectRef| {
        let key = ObjectKey::new(resource.clone(), namespace, named.name.clone());
        let record = state.get(&key.storage_key());
        let head =
            record.and_then(|record| serde_json::from_slice::<PartialObject>(&record.value).ok());
        let gone = |at: Timestamp| at.as_second() < now.saturating_sub(LEEWAY_SECONDS);
        match head.map(|head| head.metadata) {
            Some(it) if it.uid == named.uid && !it.deletion_timestamp.is_some_and(gone) => Ok(()),
            _ => Err(TokenError::Absent(resource, named.name.clone())),
        }
    };
    there(resources::SERVICE_ACCOUNTS, &bound.namespace, &bound.serviceaccount)?;
    if let Some(secret) = &bound.secret {
        there(resources::SECRETS, &bound.namespace, secret)?;
    }
    match (&bound.pod, &bound.node) {
        (Some(pod), _) => there(resources::PODS, &bound.namespace, pod),
        (None, Some(node)) => there(resources::NODES, "", node),
        (None, None) => Ok(()),
    }
}

/// The user of a token that counts.
#[must_use]
pub fn user(claims: &Claims) -> User {
    let bound = &claims.bound;
    let groups = [SERVICE_ACCOUNTS.to_owned(), format!("{SERVICE_ACCOUNTS}:{}", bound.namespace)];
    let name = account_name(&bound.namespace, &bound.serviceaccount.name);
    let mut extra = BTreeMap::new();
    let mut note = |what: &str, value: String| {
        if !value.is_empty() {
            extra.insert(format!("authentication.kubernetes.io/{what}"), vec![value]);
        }
    };
    note("credential-id", format!("JTI={}", claims.jti));
    for (kind, named) in [("pod", &bound.pod), ("node", &bound.node)] {
        if let Some(named) = named {
            note(&format!("{kind}-name"), named.name.clone());
            note(&format!("{kind}-uid"), named.uid.clone());
        }
    }
    let uid = Some(bound.serviceaccount.uid.clone());
    User { uid, extra, ..User::authenticated(name, groups) }
}

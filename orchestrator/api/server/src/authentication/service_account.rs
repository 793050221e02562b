//! Validation of bound service account tokens.
//!
//! A token is valid while its ServiceAccount and the pod, Secret or node to which it is bound exist with the same UIDs.
//! Every request checks this against this server's copy of the store, so a pod's token stops working when this server
//! sees the pod's deletion. An object may also be missing because that copy lags behind; the caller can then retry with
//! newer state.

use std::collections::BTreeMap;

use jiff::Timestamp;
use podium_store::View;
use podium_types::kind::resources;
use podium_types::{GroupResource, ObjectKey};
use serde::Deserialize;

use super::{SERVICE_ACCOUNT_PREFIX, SERVICE_ACCOUNTS, User};
use crate::authentication::tokens::{Claims, ObjectRef};
use crate::revocations;

/// Leeway for clock skew and for objects that are being deleted, as in Kubernetes.
const LEEWAY_SECONDS: i64 = 60;

/// Token validation error. Uses Kubernetes' wording where it exists.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("service account token has expired")]
    Expired,
    #[error("token audiences {0:?} is invalid for the target audiences {1:?}")]
    Audience(Vec<String>, Vec<String>),
    /// The object that the token is bound to was deleted, or has not reached this server yet.
    #[error("{0} {1:?} does not exist or has a different UID")]
    Absent(GroupResource, String),
    #[error("the token belongs to the expelled machine {0:?}")]
    Expelled(String),
    #[error(
        "cannot check whether the machine {0:?} was expelled: its stored Machine is unreadable"
    )]
    UnreadableMachine(String),
}

/// The few fields of an object that token validation needs. Decoding entire objects on every request would be slow.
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

/// Returns the username of a ServiceAccount.
#[must_use]
pub fn account_name(namespace: &str, name: &str) -> String {
    format!("{SERVICE_ACCOUNT_PREFIX}{namespace}:{name}")
}

/// Checks a token's expiry and bound objects.
pub fn check(claims: &Claims, state: &View, now: Timestamp) -> Result<(), TokenError> {
    let bound = &claims.bound;
    let now = now.as_second();
    if now > claims.exp.saturating_add(LEEWAY_SECONDS) {
        return Err(TokenError::Expired);
    }

    check_exists(state, now, resources::SERVICE_ACCOUNTS, &bound.namespace, &bound.serviceaccount)?;
    if let Some(secret) = &bound.secret {
        check_exists(state, now, resources::SECRETS, &bound.namespace, secret)?;
    }
    if let Some(node) = &bound.node {
        check_not_expelled(state, &node.name)?;
    }
    match (&bound.pod, &bound.node) {
        (Some(pod), _) => check_exists(state, now, resources::PODS, &bound.namespace, pod),
        (None, Some(node)) => check_exists(state, now, resources::NODES, "", node),
        (None, None) => Ok(()),
    }
}

/// Checks that a bound object exists with the same UID, and that its deletion began at most the leeway before `now`.
fn check_exists(
    state: &View,
    now: i64,
    resource: GroupResource,
    namespace: &str,
    reference: &ObjectRef,
) -> Result<(), TokenError> {
    let key = ObjectKey::new(resource.clone(), namespace, reference.name.clone());
    let record = state.get(&key.storage_key());
    let object =
        record.and_then(|record| serde_json::from_slice::<PartialObject>(&record.value).ok());
    let is_past_leeway = |time: Timestamp| time.as_second() < now.saturating_sub(LEEWAY_SECONDS);
    if let Some(PartialObject { metadata }) = object
        && metadata.uid == reference.uid
        && !metadata.deletion_timestamp.is_some_and(is_past_leeway)
    {
        return Ok(());
    }
    Err(TokenError::Absent(resource, reference.name.clone()))
}

fn check_not_expelled(state: &View, machine: &str) -> Result<(), TokenError> {
    if revocations::is_name_expelled(state, machine) {
        return Err(TokenError::Expelled(machine.to_owned()));
    }
    if revocations::is_machine_unreadable(state, machine) {
        return Err(TokenError::UnreadableMachine(machine.to_owned()));
    }
    Ok(())
}

/// Returns the user of a validated token.
#[must_use]
pub fn user(claims: &Claims) -> User {
    let bound = &claims.bound;
    let groups = [SERVICE_ACCOUNTS.to_owned(), format!("{SERVICE_ACCOUNTS}:{}", bound.namespace)];
    let name = account_name(&bound.namespace, &bound.serviceaccount.name);
    let mut extra = BTreeMap::new();
    let mut add_extra = |key: &str, value: String| {
        if !value.is_empty() {
            extra.insert(format!("authentication.kubernetes.io/{key}"), vec![value]);
        }
    };
    add_extra("credential-id", format!("JTI={}", claims.jti));
    for (kind, reference) in [("pod", &bound.pod), ("node", &bound.node)] {
        if let Some(reference) = reference {
            add_extra(&format!("{kind}-name"), reference.name.clone());
            add_extra(&format!("{kind}-uid"), reference.uid.clone());
        }
    }
    let uid = Some(bound.serviceaccount.uid.clone());
    User { uid, extra, ..User::authenticated(name, groups) }
}

#[cfg(test)]
mod tests {
    use podium_store::{EphemeralStore, Operation, StoreHandle as _, Transaction, TransactionId};

    use super::*;

    #[test]
    fn token_of_an_unreadable_machine_is_rejected() {
        let unreadable = Err(TokenError::UnreadableMachine("n1".to_owned()));
        for (record, expected) in [
            (&br#"{"spec":{}}"#[..], Ok(())),
            (br#"{"spec":{"voting":"Expelled"}}"#, Err(TokenError::Expelled("n1".to_owned()))),
            (br#"{"spec":{"voting":"Expel"#, unreadable.clone()),
            (b"{\"spec\":{\"voting\":\"Expelled\",\"os\":\"\xff\"}}", unreadable),
        ] {
            let key = ObjectKey::new(resources::MACHINES, "", "n1").storage_key();
            let operations = vec![Operation::Put { key: key.into(), value: record.into() }];
            let store = EphemeralStore::default();
            let transaction = Transaction { id: TransactionId(1), guards: Vec::new(), operations };
            futures::executor::block_on(store.transact(transaction)).expect("committed");
            assert_eq!(check_not_expelled(&store.local(), "n1"), expected);
            assert_eq!(check_not_expelled(&store.local(), "n2"), Ok(()));
        }
    }
}

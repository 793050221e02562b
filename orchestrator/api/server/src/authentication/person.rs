//! People: users that the cluster has on record.
//!
//! A certificate cannot be taken back. So that of a person names its Person object ([`User::uid`](super::User::uid)), and the person is
//! nobody any more as soon as that is deleted, whoever has the name next.

use podium_store::View;
use podium_types::kind::resources;
use podium_types::{ObjectKey, object};
use serde_json::Value;

use super::admin_keys::{self, Administrators};
use super::{MASTERS, User, dashboard_session};

/// All of them; their certificates have this as organization.
pub const PEOPLE: &str = "podium:people";

/// Whether somebody is a user still; always, if no record says otherwise.
#[must_use]
pub fn is_on_record(user: &User, state: &View) -> bool {
    if has_administrators_pass(user) {
        return user.uid == Administrators::of(state).era();
    }
    if !user.is_in(PEOPLE) {
        return true;
    }
    let Some(record) = state.get(&storage_key(&user.name)) else { return false };
    let person: Value = serde_json::from_slice(&record.value).unwrap_or_default();
    let uid = user.uid.as_deref().filter(|uid| !uid.is_empty());
    uid == Some(object::uid(&person)) && object::deletion_timestamp(&person).is_none()
}

/// Where the record is by which somebody ends, if there is one.
pub(crate) fn record_of(user: &User) -> Option<String> {
    if has_administrators_pass(user) {
        return Some(admin_keys::KEY.to_owned());
    }
    user.is_in(PEOPLE).then(|| storage_key(&user.name))
}

/// Whom a pass names that is given now. An administrator's names no key, so it ends when any is revoked.
pub(crate) fn for_pass(user: &User, state: &View) -> User {
    match user.is_in(MASTERS) {
        true => User { uid: Administrators::of(state).era(), ..user.clone() },
        false => user.clone(),
    }
}

fn has_administrators_pass(user: &User) -> bool {
    user.is_in(MASTERS) && dashboard_session::end(user).is_some()
}

/// Where the record of a person is.
#[must_use]
pub fn storage_key(name: &str) -> String {
    ObjectKey::new(resources::PEOPLE, "", name).storage_key()
}

#[cfg(test)]
mod tests {
    use podium_store::{EphemeralStore, Operation, StoreHandle, Transaction, TransactionId};
    use serde_json::json;

    use super::*;

    #[test]
    fn a_person_is_known_until_the_record_goes_or_is_another() {
        let store = EphemeralStore::default();
        let put = |name: &str, metadata: Value| Operation::Put {
            key: storage_key(name).into(),
            value: json!({"metadata": metadata}).to_string().into_bytes().into(),
        };
        let gone = json!({"uid": "2", "deletionTimestamp": "2026-01-01T00:00:00Z"});
        let operations =
            vec![put("anna", json!({"uid": "1"})), put("bob", gone), put("eve", json!({}))];
        let transaction = Transaction { id: TransactionId(1), guards: Vec::new(), operations };
        futures::executor::block_on(store.transact(transaction)).expect("committed");
        let is_known = |name: &str, uid: Option<&str>, group: &str| {
            let user = User::authenticated(name, [group.to_owned()]);
            is_on_record(&User { uid: uid.map(str::to_owned), ..user }, &store.local())
        };
        assert!(is_known("anna", Some("1"), PEOPLE));
        for (name, uid) in [
            ("anna", Some("0")),
            ("anna", None),
            ("bob", Some("2")),
            ("carl", Some("3")),
            ("eve", Some("")),
        ] {
            assert!(!is_known(name, uid, PEOPLE), "{name} {uid:?}");
        }
        assert!(is_known("carl", None, "others"), "a certificate without a record");
    }
}

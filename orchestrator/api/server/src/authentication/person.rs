//! Revocation of users' client certificates. Each user is stored as a Person object, and a certificate is valid only
//! while that object exists.
//!
//! The certificate carries the UID of the Person ([`User::uid`](super::User::uid)), so it stays invalid even if a
//! deleted user's name is reused. The user's groups are read from the Person for each request, and are in no
//! certificate or session token.

use std::borrow::Cow;

use podium_store::{StoreHandle, View};
use podium_types::kind::resources;
use podium_types::kinds::podium::person;
use podium_types::{ObjectKey, object};
use serde_json::Value;

use super::admin_keys::{self, Administrators};
use super::{AUTHENTICATED, MASTERS, User, dashboard_session};

/// The group of all Persons, set as the organization in their certificates.
pub const PEOPLE: &str = "podium:people";

/// Returns false if the user's Person object was deleted, or if the user is an admin whose session began before a key
/// revocation. Returns true for all other users.
#[must_use]
pub fn is_still_valid(user: &User, state: &View) -> bool {
    if has_admin_session(user) {
        return user.uid == Administrators::load(state).revocation_epoch();
    }
    !user.is_in_group(PEOPLE) || find_person(user, state).is_some()
}

fn find_person(user: &User, state: &View) -> Option<Value> {
    let person: Value = crate::stored::parse(state.get(&storage_key(&user.name))?);
    let uid = user.uid.as_deref().filter(|uid| !uid.is_empty());
    let is_valid =
        uid == Some(object::uid(&person)) && object::deletion_timestamp(&person).is_none();
    is_valid.then_some(person)
}

/// Adds the groups that the user's Person lists now. Other users are unchanged.
pub(crate) fn add_groups<'a>(user: &'a User, store: &dyn StoreHandle) -> Cow<'a, User> {
    let mut user = Cow::Borrowed(user);
    if user.is_in_group(PEOPLE)
        && let Some(record) = find_person(&user, &store.local())
    {
        for group in person::groups(&record) {
            if !user.is_in_group(group) {
                user.to_mut().groups.push(group.to_owned());
            }
        }
    }
    user
}

/// Returns the key of the store record whose change or deletion revokes this user's access, if there is one.
pub(crate) fn record_of(user: &User) -> Option<String> {
    if has_admin_session(user) {
        return Some(admin_keys::KEY.to_owned());
    }
    user.is_in_group(PEOPLE).then(|| storage_key(&user.name))
}

/// Returns the identity for a new dashboard session. An admin session is not tied to one key, so any key revocation
/// invalidates it.
pub(crate) fn for_dashboard_session(user: &User, state: &View) -> User {
    let mut user = user.clone();
    if user.is_in_group(MASTERS) {
        user.uid = Administrators::load(state).revocation_epoch();
    } else if user.is_in_group(PEOPLE) {
        // A group in the token would outlive the membership.
        user.groups.retain(|group| group == PEOPLE || group == AUTHENTICATED);
    }
    user
}

fn has_admin_session(user: &User) -> bool {
    user.is_in_group(MASTERS) && dashboard_session::expiry(user).is_some()
}

/// Returns the store key of a Person.
#[must_use]
pub fn storage_key(name: &str) -> String {
    ObjectKey::new(resources::PEOPLE, "", name).storage_key()
}

#[cfg(test)]
mod tests {
    use podium_store::{EphemeralStore, Operation, Transaction, TransactionId};
    use serde_json::json;

    use super::*;

    #[test]
    fn user_is_valid_until_the_person_object_is_deleted_or_recreated() {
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
            is_still_valid(&User { uid: uid.map(str::to_owned), ..user }, &store.local())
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

//! Passes: by what a browser is somebody who has a certificate elsewhere.
//!
//! A pass names a user as their certificate does, and is signed by the keys for tokens; nobody keeps it. It is worth less than the
//! certificate in three ways: it ends soon, it only reads, and only what the page shows. To read everything would be to be the user for
//! good: Secrets and machines' configs hold credentials. Roles are asked as always, and a person's pass ends with the Person.

use std::collections::BTreeMap;

use podium_types::GroupResource;
use serde::{Deserialize, Serialize};

use super::User;
use crate::authentication::tokens::{KeyError, Keys};

/// The life of a pass that nobody says.
pub(crate) const DEFAULT_SECONDS: u32 = 3600;
/// A night on call.
pub(crate) const SECONDS_MAX: u32 = 12 * 3600;

/// In its header, so that it is taken for no other token, and no other for it (RFC 8725, 3.11).
const FORM: &str = "podium-pass+jwt";
/// Among a user's extras, where the audit log shows it: when the pass ends that they have shown.
const ENDS: &str = "podium.dev/pass-ends";

/// Group, resource and subresource of all that the page shows.
const SHOWN: [(&str, &str, &str); 17] = [
    ("", "events", ""),
    ("", "namespaces", ""),
    ("", "nodes", ""),
    ("", "persistentvolumeclaims", ""),
    ("", "pods", ""),
    ("", "pods", "log"),
    ("apps", "daemonsets", ""),
    ("apps", "deployments", ""),
    ("apps", "replicasets", ""),
    ("apps", "statefulsets", ""),
    ("batch", "cronjobs", ""),
    ("batch", "jobs", ""),
    ("coordination.k8s.io", "leases", ""),
    ("metrics.k8s.io", "nodes", ""),
    ("podium.dev", "clusterupgrades", ""),
    ("podium.dev", "machines", ""),
    ("podium.dev", "troubles", ""),
];

/// What a pass says.
#[derive(Serialize, Deserialize)]
struct SessionToken {
    user: String,
    groups: Vec<String>,
    uid: Option<String>,
    /// In seconds since 1970.
    exp: i64,
}

/// A pass of a user, which ends at that second.
pub(crate) fn give(keys: &Keys, user: &User, exp: i64) -> Result<String, KeyError> {
    let User { name, groups, uid, .. } = user.clone();
    keys.sign_as(FORM, &SessionToken { user: name, groups, uid, exp })
}

/// Whose a pass is; `None` if it is none, or none any more.
pub(crate) fn open(keys: &Keys, text: &str, now: i64) -> Option<User> {
    let SessionToken { user, groups, uid, exp } = keys.open_as(FORM, text)?;
    let extra = BTreeMap::from([(ENDS.to_owned(), vec![exp.to_string()])]);
    (now < exp).then(|| User { uid, extra, ..User::of(user, groups) })
}

/// When the pass ends by which somebody is known; `None` if they are known by something else.
pub(crate) fn end(user: &User) -> Option<i64> {
    user.extra.get(ENDS)?.first()?.parse().ok()
}

/// Whether a pass is good for reading this.
pub(crate) fn reads(names: &GroupResource, subresource: &str) -> bool {
    SHOWN.iter().any(|it| *it == (&*names.group, &*names.resource, subresource))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authentication::tokens::Claims;

    fn keys() -> Keys {
        Keys::read(&Keys::make().expect("a record")).expect("a key")
    }

    #[test]
    fn a_pass_is_its_user_until_its_end_and_no_other_token() {
        let (keys, anna) = (keys(), User { uid: Some("7".to_owned()), ..User::admin() });
        let pass = give(&keys, &anna, 100).expect("signed");
        let user = open(&keys, &pass, 99).expect("it counts");
        assert_eq!((end(&user), end(&anna)), (Some(100), None));
        assert_eq!(User { extra: BTreeMap::new(), ..user }, anna);
        assert_eq!(open(&keys, &pass, 100), None);
        assert_eq!(open(&self::keys(), &pass, 99), None, "another cluster's");
        assert_eq!(keys.open(&pass), None::<Claims>);
        let said =
            SessionToken { user: "admin".to_owned(), groups: Vec::new(), uid: None, exp: 100 };
        let other = keys.sign_as("JWT", &said).expect("signed");
        assert_eq!(open(&keys, &other, 99), None, "the same words in another token");
    }

    #[test]
    fn dashboard_session_format_matches_its_fixtures() {
        podium_formats::Format::new("dashboard-session", 1).json::<SessionToken>("claims").check();
    }
}

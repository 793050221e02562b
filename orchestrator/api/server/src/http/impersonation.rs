//! User impersonation (`kubectl --as`), for proxies that act for their users and for administrators who test
//! permissions.
//!
//! The caller needs the `impersonate` verb on each attribute: `users` (or `serviceaccounts`), `groups`, and `uids` and
//! `userextras/<key>` in `authentication.k8s.io`.

use std::borrow::Cow;
use std::collections::BTreeMap;

use http::HeaderMap;
use podium_types::names;

use crate::audit::annotations::note;
use crate::authentication::{
    ANONYMOUS, AUTHENTICATED, INTERNAL, SERVICE_ACCOUNT_PREFIX, SERVICE_ACCOUNTS, UNAUTHENTICATED,
    User, user_info,
};
use crate::authorization::Subject;
use crate::pipeline::Pipeline;
use crate::query;
use crate::status::Status;

const NAME: &str = "impersonate-user";
const GROUP: &str = "impersonate-group";
const UID: &str = "impersonate-uid";
const EXTRA: &str = "impersonate-extra-";
const AUTHENTICATION: &str = "authentication.k8s.io";

/// Returns the effective user: the sender or the impersonated user.
pub(super) async fn resolve_user<'a>(
    pipeline: &Pipeline,
    headers: &HeaderMap,
    user: &'a User,
) -> Result<Cow<'a, User>, Status> {
    let Some(impersonated) = parse_headers(headers)? else { return Ok(Cow::Borrowed(user)) };
    let authorize =
        async |group: &str, resource: &str, subresource: &str, (namespace, name): (&str, &str)| {
            let resource = &pipeline.resource_of(group, resource);
            let subject = Subject::Object { resource, subresource, namespace, name };
            pipeline.authorize(user, "impersonate", subject).await
        };
    match parse_service_account(&impersonated.name) {
        Some(account) => authorize("", "serviceaccounts", "", account).await?,
        None => authorize("", "users", "", ("", &impersonated.name)).await?,
    }
    for group in &impersonated.groups {
        authorize("", "groups", "", ("", group)).await?;
    }
    if let Some(uid) = &impersonated.uid {
        authorize(AUTHENTICATION, "uids", "", ("", uid)).await?;
    }
    for (key, values) in &impersonated.extra {
        for value in values {
            authorize(AUTHENTICATION, "userextras", key, ("", value)).await?;
        }
    }
    let user = add_implied_groups(impersonated);
    note(|notes| notes.impersonated = Some(user_info(&user)));
    Ok(Cow::Owned(user))
}

/// Parses the impersonation headers. Returns `None` if there are none.
fn parse_headers(headers: &HeaderMap) -> Result<Option<User>, Status> {
    let read_values = |name: &str| -> Vec<String> {
        // Never skip a malformed value, or the request would run with the sender's permissions.
        let values = headers.get_all(name).iter();
        values.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned()).collect()
    };
    let mut extra = BTreeMap::new();
    for key in headers.keys() {
        if let Some(name) = key.as_str().strip_prefix(EXTRA) {
            extra.insert(query::decode(name, false).to_lowercase(), read_values(key.as_str()));
        }
    }
    let groups = read_values(GROUP);
    let uid = read_values(UID).into_iter().next().filter(|uid| !uid.is_empty());
    match read_values(NAME).into_iter().next().filter(|name| !name.is_empty()) {
        Some(name) => Ok(Some(User { uid, extra, ..User::with_groups(name, groups) })),
        None if groups.is_empty() && uid.is_none() && extra.is_empty() => Ok(None),
        None => Err(Status::bad_request(
            "groups, a uid or extra fields were requested without impersonating a user",
        )),
    }
}

/// Extracts the namespace and name from a ServiceAccount's username.
fn parse_service_account(user: &str) -> Option<(&str, &str)> {
    let (namespace, name) = user.strip_prefix(SERVICE_ACCOUNT_PREFIX)?.split_once(':')?;
    (names::dns_label(namespace).is_empty() && names::dns_subdomain(name).is_empty())
        .then_some((namespace, name))
}

/// Adds the user's implied groups.
fn add_implied_groups(mut user: User) -> User {
    // The internal group is reserved for in-process components.
    user.groups.retain(|group| group != INTERNAL);
    if user.groups.is_empty()
        && let Some((namespace, _)) = parse_service_account(&user.name)
    {
        let namespace_group = format!("{SERVICE_ACCOUNTS}:{namespace}");
        user.groups = vec![SERVICE_ACCOUNTS.to_owned(), namespace_group];
    }
    let implied = if user.name == ANONYMOUS { UNAUTHENTICATED } else { AUTHENTICATED };
    if !user.is_in_group(UNAUTHENTICATED) && !user.is_in_group(implied) {
        user.groups.push(implied.to_owned());
    }
    user
}

#[cfg(test)]
mod tests {
    use http::{HeaderName, HeaderValue};

    use super::*;

    fn parse(headers: &[(&str, &str)]) -> Result<Option<User>, Status> {
        let headers = headers.iter().map(|(name, value)| {
            let name: HeaderName = name.parse().expect("a name");
            (name, HeaderValue::from_str(value).expect("a value"))
        });
        parse_headers(&headers.collect())
    }

    #[test]
    fn impersonation_headers_set_the_users_name_groups_uid_and_extra() {
        let user = parse(&[
            ("impersonate-user", "bob"),
            ("impersonate-group", "a"),
            ("impersonate-group", "podium:internal"),
            ("impersonate-uid", "7"),
            ("impersonate-extra-acme.com%2fproject", "x"),
        ]);
        let user = add_implied_groups(user.expect("good headers").expect("a user"));
        assert_eq!(user.groups, ["a", "system:authenticated"]);
        assert_eq!(
            (user.uid.as_deref(), &user.extra["acme.com/project"][..]),
            (Some("7"), &["x".to_owned()][..])
        );
        let foreign = parse(&[("impersonate-user", "jürgen")]).expect("good headers");
        assert_eq!(foreign.expect("a user").name, "jürgen");
        assert_eq!(parse(&[]), Ok(None));
        assert_eq!(parse(&[("impersonate-group", "a")]).map_err(|status| status.code), Err(400));
    }

    #[test]
    fn implied_groups_are_added() {
        let groups = |name: &str, groups: &[&str]| {
            let groups = groups.iter().map(|group| (*group).to_owned()).collect();
            add_implied_groups(User::with_groups(name, groups)).groups.join(" ")
        };
        assert_eq!(
            groups("system:serviceaccount:n:a", &[]),
            "system:serviceaccounts system:serviceaccounts:n system:authenticated"
        );
        assert_eq!(groups("system:serviceaccount:n:a", &["g"]), "g system:authenticated");
        assert_eq!(groups("system:anonymous", &[]), "system:unauthenticated");
        assert_eq!(groups("bob", &["system:unauthenticated"]), "system:unauthenticated");
    }
}

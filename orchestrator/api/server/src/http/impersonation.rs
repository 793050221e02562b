//! Being taken for somebody else: for programs that speak for their users, and for administrators who want to see what others may
//! (`kubectl --as`).
//!
//! Whoever asks for it has to have the verb `impersonate` on each of the parts: `users` (or `serviceaccounts`), `groups`, and in the
//! group `authentication.k8s.io` `uids` and `userextras/<key>`.

use std::borrow::Cow;
use std::collections::BTreeMap;

use http::HeaderMap;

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

/// The user that a request is of: whoever sends it, or whom that one wants to be taken for.
pub(super) async fn user_of<'a>(
    pipeline: &Pipeline,
    headers: &HeaderMap,
    user: &'a User,
) -> Result<Cow<'a, User>, Status> {
    let Some(wanted) = wanted(headers)? else { return Ok(Cow::Borrowed(user)) };
    let ask = async |group: &str, resource: &str, part: &str, (namespace, name): (&str, &str)| {
        let resource = &pipeline.resource_of(group, resource);
        let subject = Subject::Object { resource, subresource: part, namespace, name };
        pipeline.authorize(user, "impersonate", subject).await
    };
    match service_account(&wanted.name) {
        Some(account) => ask("", "serviceaccounts", "", account).await?,
        None => ask("", "users", "", ("", &wanted.name)).await?,
    }
    for group in &wanted.groups {
        ask("", "groups", "", ("", group)).await?;
    }
    if let Some(uid) = &wanted.uid {
        ask(AUTHENTICATION, "uids", "", ("", uid)).await?;
    }
    for (key, values) in &wanted.extra {
        for value in values {
            ask(AUTHENTICATION, "userextras", key, ("", value)).await?;
        }
    }
    let user = completed(wanted);
    note(|notes| notes.impersonated = Some(user_info(&user)));
    Ok(Cow::Owned(user))
}

/// Whom the headers name; `None` if they name nobody.
fn wanted(headers: &HeaderMap) -> Result<Option<User>, Status> {
    let all = |name: &str| -> Vec<String> {
        // None is passed over: the request would be made with the rights of who sends it.
        let values = headers.get_all(name).iter();
        values.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned()).collect()
    };
    let mut extra = BTreeMap::new();
    for key in headers.keys() {
        if let Some(name) = key.as_str().strip_prefix(EXTRA) {
            extra.insert(query::decode(name, false).to_lowercase(), all(key.as_str()));
        }
    }
    let (groups, uid) = (all(GROUP), all(UID).into_iter().next());
    match all(NAME).into_iter().next().filter(|name| !name.is_empty()) {
        Some(name) => Ok(Some(User { uid, extra, ..User::of(name, groups) })),
        None if groups.is_empty() && uid.is_none() && extra.is_empty() => Ok(None),
        None => Err(Status::bad_request(
            "groups, a uid or extra fields were requested without impersonating a user",
        )),
    }
}

/// Namespace and name of the ServiceAccount that has this user.
fn service_account(user: &str) -> Option<(&str, &str)> {
    user.strip_prefix(SERVICE_ACCOUNT_PREFIX)?.split_once(':')
}

/// Adds the groups that follow from the others.
fn completed(mut user: User) -> User {
    // Only this program's own parts are in that group.
    user.groups.retain(|group| group != INTERNAL);
    if let Some((namespace, _)) = service_account(&user.name).filter(|_| user.groups.is_empty()) {
        let own = format!("{SERVICE_ACCOUNTS}:{namespace}");
        user.groups = vec![SERVICE_ACCOUNTS.to_owned(), own];
    }
    let implied = if user.name == ANONYMOUS { UNAUTHENTICATED } else { AUTHENTICATED };
    if !user.is_in(UNAUTHENTICATED) && !user.is_in(implied) {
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
        wanted(&headers.collect())
    }

    #[test]
    fn headers_name_a_user_with_all_that_belongs_to_it() {
        let user = parse(&[
            ("impersonate-user", "bob"),
            ("impersonate-group", "a"),
            ("impersonate-group", "podium:internal"),
            ("impersonate-uid", "7"),
            ("impersonate-extra-acme.com%2fproject", "x"),
        ]);
        let user = completed(user.expect("good headers").expect("a user"));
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
    fn groups_follow_from_who_somebody_is() {
        let groups = |name: &str, groups: &[&str]| {
            let groups = groups.iter().map(|group| (*group).to_owned()).collect();
            completed(User::of(name, groups)).groups.join(" ")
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

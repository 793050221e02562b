//! Front-proxy identity headers (`X-Remote-*`) for request header authentication at aggregated servers.

use std::fmt::Write as _;

use http::{HeaderMap, HeaderName, HeaderValue};

use crate::authentication::User;
use crate::status::Status;

pub(super) const USER: &str = "X-Remote-User";
pub(super) const UID: &str = "X-Remote-Uid";
pub(super) const GROUP: &str = "X-Remote-Group";
pub(super) const EXTRA: &str = "X-Remote-Extra-";

/// Replaces any existing identity headers with this user's.
pub(super) fn set_user(headers: &mut HeaderMap, user: &User) -> Result<(), Status> {
    let existing = headers.keys().filter(|name| name.as_str().starts_with("x-remote-"));
    for name in existing.cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
    let mut add = |name: &str, value: &str| append(headers, name, value);
    add(USER, &user.name)?;
    user.uid.iter().try_for_each(|uid| add(UID, uid))?;
    user.groups.iter().try_for_each(|group| add(GROUP, group))?;
    for (key, values) in &user.extra {
        let name = format!("{EXTRA}{}", escape(key));
        values.iter().try_for_each(|value| add(&name, value))?;
    }
    Ok(())
}

fn append(headers: &mut HeaderMap, name: &str, value: &str) -> Result<(), Status> {
    // HTTP strips whitespace around values, which would turn " admin" into "admin".
    if value.trim_ascii() == value
        && let Ok(name) = HeaderName::try_from(name)
        && let Ok(value) = HeaderValue::try_from(value)
        && headers.try_append(name, value).is_ok()
    {
        return Ok(());
    }
    Err(Status::bad_request(format!("{value:?} is not a valid value for the header {name}")))
}

/// Percent-encodes text for a header name, path or query.
pub(super) fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._".contains(&byte) {
            escaped.push(byte.into());
        } else {
            // Writing to a string cannot fail.
            let _ = write!(escaped, "%{byte:02X}");
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn username_that_cannot_be_sent_unchanged_in_a_header_is_rejected() {
        for (user, is_sent) in [("jörg", true), (" admin", false), ("a\r\nb: c", false)] {
            let named = set_user(&mut HeaderMap::new(), &User::authenticated(user, []));
            assert_eq!(named.is_ok(), is_sent, "{user:?}");
        }
    }
}

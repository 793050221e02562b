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
pub(super) fn name(headers: &mut HeaderMap, user: &User) -> Result<(), Status> {
    let claims = headers.keys().filter(|name| name.as_str().starts_with("x-remote-"));
    for name in claims.cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
    let mut add = |name: &str, value: &str| {
        // HTTP strips whitespace around values, which would turn " admin" into "admin".
        let line = HeaderName::try_from(name).ok().zip(HeaderValue::try_from(value).ok());
        let line = line.filter(|_| value.trim_ascii() == value);
        let added = line.and_then(|(name, value)| headers.try_append(name, value).ok());
        added.map(drop).ok_or_else(|| {
            Status::bad_request(format!("{value:?} is not a valid value for the header {name}"))
        })
    };
    add(USER, &user.name)?;
    user.uid.iter().try_for_each(|uid| add(UID, uid))?;
    user.groups.iter().try_for_each(|group| add(GROUP, group))?;
    for (key, values) in &user.extra {
        let name = format!("{EXTRA}{}", escaped(key));
        values.iter().try_for_each(|value| add(&name, value))?;
    }
    Ok(())
}

/// Percent-encodes text for a header name, path or query.
pub(super) fn escaped(text: &str) -> String {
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
            let named = name(&mut HeaderMap::new(), &User::authenticated(user, []));
            assert_eq!(named.is_ok(), is_sent, "{user:?}");
        }
    }
}

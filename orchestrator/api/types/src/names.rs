//! Syntax validation of object names, label keys, label values and similar strings.
//!
//! Each check returns error messages in Kubernetes' wording, or none if the string is valid. The rules are those of RFC
//! 1035, RFC 1123 and RFC 6335 as restricted by Kubernetes (ASCII, lower case).

pub mod derived;

use std::net::IpAddr;

/// The longest DNS label, and the longest label value.
pub const LABEL_BYTES: usize = 63;
/// The longest DNS subdomain.
pub const SUBDOMAIN_BYTES: usize = 253;

const LABEL_PATTERN: &str = "[a-z0-9]([-a-z0-9]*[a-z0-9])?";
const QUALIFIED_PATTERN: &str = "([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]";

/// Validates an RFC 1123 DNS label, used for namespace, container and volume names.
#[must_use]
pub fn dns_label(text: &str) -> Vec<String> {
    let mut reasons = at_most(text, LABEL_BYTES);
    if !is_label(text) {
        if is_subdomain(text) {
            reasons.push("must not contain dots".to_owned());
        } else {
            reasons.push(pattern_reason(
                "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and must start and end with an alphanumeric character",
                LABEL_PATTERN,
                &["my-name", "123-abc"],
            ));
        }
    }
    reasons
}

/// Validates an RFC 1123 DNS subdomain, used for most object names.
#[must_use]
pub fn dns_subdomain(text: &str) -> Vec<String> {
    let mut reasons = at_most(text, SUBDOMAIN_BYTES);
    if !is_subdomain(text) {
        reasons.push(pattern_reason(
            "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or '.', and must start and end with an alphanumeric character",
            &format!("{LABEL_PATTERN}(\\.{LABEL_PATTERN})*"),
            &["example.com"],
        ));
    }
    reasons
}

/// Validates a URL path segment, used for the names of roles and certificate signing requests.
#[must_use]
pub fn path_segment(text: &str) -> Vec<String> {
    if text == "." || text == ".." {
        return vec![format!("may not be '{text}'")];
    }
    let forbidden = ["/", "%"].into_iter().filter(|part| text.contains(part));
    forbidden.map(|part| format!("may not contain '{part}'")).collect()
}

/// Validates a kind name.
#[must_use]
pub fn kind(text: &str) -> Vec<String> {
    let reasons = dns_1035_label(&text.to_ascii_lowercase()).into_iter();
    reasons
        .map(|reason| format!("may have mixed case, but should otherwise match: {reason}"))
        .collect()
}

/// Validates an RFC 1035 DNS label, which starts with a letter.
#[must_use]
pub fn dns_1035_label(text: &str) -> Vec<String> {
    let mut reasons = at_most(text, LABEL_BYTES);
    if !is_label(text) || !text.starts_with(|c: char| c.is_ascii_lowercase()) {
        reasons.push(pattern_reason(
            "a DNS-1035 label must consist of lower case alphanumeric characters or '-', start with an alphabetic character, and end with an alphanumeric character",
            "[a-z]([-a-z0-9]*[a-z0-9])?",
            &["my-name", "abc-123"],
        ));
    }
    reasons
}

/// Validates a sysctl name such as `net.core.somaxconn`. Slashes may replace the dots.
#[must_use]
pub fn sysctl(text: &str) -> Vec<String> {
    let is_valid_part = |part: &str| {
        let is_alphanumeric = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
        let bytes = part.as_bytes();
        bytes.first().is_some_and(|first| is_alphanumeric(*first))
            && bytes.last().is_some_and(|last| is_alphanumeric(*last))
            && bytes.iter().all(|byte| is_alphanumeric(*byte) || b"-_".contains(byte))
    };
    if text.len() <= SUBDOMAIN_BYTES && text.split(['.', '/']).all(is_valid_part) {
        return Vec::new();
    }
    vec![format!(
        "must have at most {SUBDOMAIN_BYTES} characters and match regex ^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\\.\\/])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$"
    )]
}

/// Validates an IP address in canonical form, so that one address cannot have two names.
#[must_use]
pub fn ip_address(text: &str) -> Vec<String> {
    let reason = match text.parse::<IpAddr>() {
        Err(_) => "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)".to_owned(),
        Ok(IpAddr::V6(address)) if address.to_ipv4_mapped().is_some() => {
            "must not be an IPv4-mapped IPv6 address".to_owned()
        }
        Ok(address) if address.to_string() != text => {
            format!("must be in canonical form (\"{address}\")")
        }
        Ok(_) => return Vec::new(),
    };
    vec![reason]
}

/// Returns why an address cannot be a Service endpoint: it would reach the client itself, or something that only the
/// client's node may access.
#[must_use]
pub fn special_address(address: IpAddr) -> Option<&'static str> {
    // Sockets treat ::ffff:127.0.0.1 as loopback.
    let address = address.to_canonical();
    let (link_local, link_local_multicast) = match address {
        IpAddr::V4(ipv4) => (ipv4.is_link_local(), ipv4.octets().starts_with(&[224, 0, 0])),
        IpAddr::V6(ipv6) => (ipv6.is_unicast_link_local(), ipv6.segments()[0] & 0xff0f == 0xff02),
    };
    match address {
        _ if address.is_unspecified() => Some("may not be unspecified (0.0.0.0 or ::)"),
        _ if address.is_loopback() => {
            Some("may not be in the loopback range (127.0.0.0/8, ::1/128)")
        }
        _ if link_local => Some("may not be in the link-local range (169.254.0.0/16, fe80::/10)"),
        _ if link_local_multicast => {
            Some("may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)")
        }
        _ => None,
    }
}

/// Validates `name` or `prefix/name`, used for label and annotation keys, finalizers and resource names.
#[must_use]
pub fn qualified_name(text: &str) -> Vec<String> {
    let parts: Vec<&str> = text.split('/').collect();
    let (prefix, name) = match parts.as_slice() {
        [name] => (None, *name),
        [prefix, name] => (Some(*prefix), *name),
        _ => {
            let message = "a valid label key must consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character";
            let reason =
                pattern_reason(message, QUALIFIED_PATTERN, &["MyName", "my.name", "123-abc"]);
            return vec![format!(
                "{reason} with an optional DNS subdomain prefix and '/' (e.g. 'example.com/MyName')"
            )];
        }
    };
    let mut reasons = Vec::new();
    match prefix {
        Some("") => reasons.push("prefix part must be non-empty".to_owned()),
        Some(prefix) => reasons.extend(
            dns_subdomain(prefix).into_iter().map(|reason| format!("prefix part {reason}")),
        ),
        None => {}
    }
    if name.is_empty() {
        reasons.push("name part must be non-empty".to_owned());
    } else if name.len() > LABEL_BYTES {
        reasons.push(format!("name part must be no more than {LABEL_BYTES} bytes"));
    }
    if !is_qualified(name) {
        let message = "name part must consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character";
        reasons.push(pattern_reason(message, QUALIFIED_PATTERN, &["MyName", "my.name", "123-abc"]));
    }
    reasons
}

/// Validates a label value, which may be empty.
#[must_use]
pub fn label_value(text: &str) -> Vec<String> {
    let mut reasons = at_most_bytes(text, LABEL_BYTES);
    if !text.is_empty() && !is_qualified(text) {
        reasons.push(pattern_reason(
            "a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character",
            &format!("({QUALIFIED_PATTERN})?"),
            &["MyValue", "my_value", "12345"],
        ));
    }
    reasons
}

/// Validates an environment variable name.
#[must_use]
pub fn environment_variable(text: &str) -> Vec<String> {
    let mut reasons = Vec::new();
    if text.is_empty() {
        reasons.push("environment variable name must be non-empty".to_owned());
    }
    if text.bytes().any(|byte| !(b' '..=b'~').contains(&byte) || byte == b'=') {
        let reason = "a valid environment variable name must consist only of printable ASCII characters other than '='";
        reasons.push(reason.to_owned());
    }
    reasons
}

/// Validates a ConfigMap or Secret key, which may become a file name.
#[must_use]
pub fn config_key(text: &str) -> Vec<String> {
    let mut reasons = at_most(text, SUBDOMAIN_BYTES);
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    if text.is_empty() || !text.bytes().all(allowed) {
        let message = "a valid config key must consist of alphanumeric characters, '-', '_' or '.'";
        reasons.push(pattern_reason(
            message,
            "[-._a-zA-Z0-9]+",
            &["key.name", "KEY_NAME", "key-name"],
        ));
    }
    match text {
        "." => reasons.push("must not be '.'".to_owned()),
        ".." => reasons.push("must not be '..'".to_owned()),
        _ if text.starts_with("..") => reasons.push("must not start with '..'".to_owned()),
        _ => {}
    }
    reasons
}

/// Validates a port name (RFC 6335, lower case).
#[must_use]
pub fn port_name(text: &str) -> Vec<String> {
    let mut reasons = at_most(text, 15);
    let allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if text.is_empty() || !text.bytes().all(allowed) {
        reasons.push(
            "must contain only alpha-numeric characters (a-z, 0-9), and hyphens (-)".to_owned(),
        );
    }
    if !text.bytes().any(|byte| byte.is_ascii_lowercase()) {
        reasons.push("must contain at least one letter (a-z)".to_owned());
    }
    if text.contains("--") {
        reasons.push("must not contain consecutive hyphens".to_owned());
    }
    if text.starts_with('-') || text.ends_with('-') {
        reasons.push("must not begin or end with a hyphen".to_owned());
    }
    reasons
}

/// Validates an HTTP header name.
#[must_use]
pub fn http_header(text: &str) -> Vec<String> {
    if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
        return Vec::new();
    }
    let message = "a valid HTTP header must consist of alphanumeric characters or '-'";
    vec![pattern_reason(message, "[-A-Za-z0-9]+", &["X-Header-Name"])]
}

/// Validates a nonzero port number.
#[must_use]
pub fn port_number(port: i64) -> Vec<String> {
    if (1..=65535).contains(&port) {
        Vec::new()
    } else {
        vec!["must be between 1 and 65535, inclusive".to_owned()]
    }
}

fn is_label(text: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    !text.is_empty()
        && text.bytes().all(|byte| allowed(byte) || byte == b'-')
        && !text.starts_with('-')
        && !text.ends_with('-')
}

fn is_subdomain(text: &str) -> bool {
    text.split('.').all(is_label)
}

fn is_qualified(text: &str) -> bool {
    let Some(first) = text.bytes().next() else { return false };
    let Some(last) = text.bytes().last() else { return false };
    let inner = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    first.is_ascii_alphanumeric() && last.is_ascii_alphanumeric() && text.bytes().all(inner)
}

fn at_most(text: &str, characters: usize) -> Vec<String> {
    if text.len() > characters {
        vec![format!("must be no more than {characters} characters")]
    } else {
        Vec::new()
    }
}

fn at_most_bytes(text: &str, bytes: usize) -> Vec<String> {
    if text.len() > bytes {
        vec![format!("must be no more than {bytes} bytes")]
    } else {
        Vec::new()
    }
}

fn pattern_reason(message: &str, pattern: &str, examples: &[&str]) -> String {
    let mut examples =
        examples.iter().map(|example| format!("'{example}', ")).collect::<Vec<_>>().join(" or ");
    if examples.is_empty() {
        examples.push(' ');
    }
    format!("{message} (e.g. {examples}regex used for validation is '{pattern}')")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_names_are_accepted() {
        for text in ["a", "a-b", "0", "a1-2-b"] {
            assert!(dns_label(text).is_empty() && dns_subdomain(text).is_empty(), "{text}");
        }
        assert!(dns_subdomain("a.b-c.d").is_empty());
        for text in ["a", "A_b.c", "example.com/A", "kubernetes.io/metadata.name"] {
            assert!(qualified_name(text).is_empty(), "{text}");
        }
        for text in ["", "a", "A.b_c"] {
            assert!(label_value(text).is_empty(), "{text}");
        }
        for text in ["http", "a-1", "1-a"] {
            assert!(port_name(text).is_empty(), "{text}");
        }
        for text in ["system:node", "anna@example.com", "A b"] {
            assert!(path_segment(text).is_empty(), "{text}");
        }
        assert!(config_key(".profile").is_empty() && environment_variable("my.var").is_empty());
    }

    #[test]
    fn invalid_names_are_rejected() {
        for text in ["", "-a", "a-", "A", "a_b", "a.b", "é", &"a".repeat(64)] {
            assert!(!dns_label(text).is_empty(), "{text}");
        }
        for text in ["", ".", "a..b", ".a", "a.", "A", &"a".repeat(254)] {
            assert!(!dns_subdomain(text).is_empty(), "{text}");
        }
        for text in ["", "/a", "a/", "a/b/c", "A/b", "-a", "a b", &"a".repeat(64)] {
            assert!(!qualified_name(text).is_empty(), "{text}");
        }
        for text in ["-a", "a b", "a/b", &"a".repeat(64)] {
            assert!(!label_value(text).is_empty(), "{text}");
        }
        for text in ["", "80", "a--b", "-a", "a-", "HTTP", "abcdefghijklmnop"] {
            assert!(!port_name(text).is_empty(), "{text}");
        }
        for text in [".", "..", "a/b", "%41"] {
            assert!(!path_segment(text).is_empty(), "{text}");
        }
        for text in ["", ".", "..", "..a", "a/b", "a b"] {
            assert!(!config_key(text).is_empty(), "{text}");
        }
        assert!(!dns_1035_label("1a").is_empty() && dns_1035_label("a1").is_empty());
        assert!(
            !port_number(0).is_empty()
                && !port_number(65536).is_empty()
                && port_number(65535).is_empty()
        );
    }

    #[test]
    fn name_errors_match_kubernetes_wording() {
        assert_eq!(
            dns_subdomain("Bad_Name"),
            [
                "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')"
            ]
        );
        assert_eq!(
            config_key("a/b"),
            [
                "a valid config key must consist of alphanumeric characters, '-', '_' or '.' (e.g. 'key.name',  or 'KEY_NAME',  or 'key-name', regex used for validation is '[-._a-zA-Z0-9]+')"
            ]
        );
    }
}

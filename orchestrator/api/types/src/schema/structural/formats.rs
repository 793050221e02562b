//! Validators for the OpenAPI string formats that Kubernetes checks. Other formats are documentation only.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::civil::Date;

use crate::names;

/// A predicate that checks a string's format.
pub(super) type FormatCheck = fn(&str) -> bool;

/// Reports whether Kubernetes recognizes a string format.
pub(crate) fn is_known_format(format: &str) -> bool {
    format == "password" || find_check(format).is_some()
}

/// Looks up a format's validator. Dashes in the name are ignored.
pub(super) fn find_check(format: &str) -> Option<FormatCheck> {
    Some(match format.replace('-', "").as_str() {
        "bsonobjectid" => |text| fits(text, &"x".repeat(24)),
        "byte" => |text| STANDARD.decode(text).is_ok(),
        "cidr" => is_cidr,
        "creditcard" => is_credit_card,
        "date" => is_date,
        "datetime" => is_date_time,
        "duration" => is_duration,
        "email" => is_email,
        "hexcolor" => |text| {
            let digits = text.strip_prefix('#').unwrap_or(text);
            fits(digits, "xxx") || fits(digits, "xxxxxx")
        },
        "hostname" => is_host_name,
        "ipv4" => |text| text.contains('.') && parse_address(text).is_some(),
        "ipv6" => |text| text.parse::<Ipv6Addr>().is_ok(),
        "isbn" => |text| is_isbn10(text) || is_isbn13(text),
        "isbn10" => is_isbn10,
        "isbn13" => is_isbn13,
        "k8slongname" => |text| names::dns_subdomain(text).is_empty(),
        "k8sshortname" => |text| names::dns_label(text).is_empty(),
        "mac" => is_mac,
        "rgbcolor" => is_rgb_color,
        "ssn" => |text| fits(&text.replace(' ', "-"), "999-99-9999"),
        "uri" => is_uri,
        "uuid" => |text| is_uuid(text, "xxxxxxxx"),
        "uuid3" => |text| is_uuid(text, "3xxxxxxx"),
        "uuid4" => |text| is_uuid(text, "4xxxvxxx"),
        "uuid5" => |text| is_uuid(text, "5xxxvxxx"),
        _ => return None,
    })
}

/// Matches a string against a template: `9` is a decimal digit, `x` a hex digit and `v` a UUID variant digit.
fn fits(text: &str, form: &str) -> bool {
    let fits = |(byte, form): (u8, u8)| match form {
        b'9' => byte.is_ascii_digit(),
        b'x' => byte.is_ascii_hexdigit(),
        b'v' => b"89abAB".contains(&byte),
        same => byte == same,
    };
    text.len() == form.len() && text.bytes().zip(form.bytes()).all(fits)
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Validates a UUID, in which each dash is optional. `middle` is the template for the third and fourth groups.
fn is_uuid(text: &str, middle: &str) -> bool {
    let Some((first, mut rest)) = text.split_at_checked(8) else { return false };
    for form in ["xxxx", &middle[..4], &middle[4..], "xxxxxxxxxxxx"] {
        match rest.strip_prefix('-').unwrap_or(rest).split_at_checked(form.len()) {
            Some((group, tail)) if fits(group, form) => rest = tail,
            _ => return false,
        }
    }
    fits(first, "xxxxxxxx") && rest.is_empty()
}

/// Parses an IP address. Kubernetes still accepts leading zeros in IPv4 octets here.
fn parse_address(text: &str) -> Option<IpAddr> {
    if text.contains(':') {
        return text.parse().ok();
    }
    let number = |text: &str| if is_number(text) { text.parse().ok() } else { None };
    let numbers: Vec<u8> = text.split('.').map(number).collect::<Option<_>>()?;
    Some(Ipv4Addr::from(<[u8; 4]>::try_from(numbers).ok()?).into())
}

fn is_cidr(text: &str) -> bool {
    let Some((first, prefix)) = text.split_once('/').filter(|(_, prefix)| is_number(prefix)) else {
        return false;
    };
    let bits = parse_address(first).map(|first| if first.is_ipv4() { 32 } else { 128 });
    bits.is_some_and(|bits| prefix.parse().is_ok_and(|prefix: u8| prefix <= bits))
}

fn is_mac(text: &str) -> bool {
    [(':', "xx"), ('-', "xx"), ('.', "xxxx")].into_iter().any(|(separator, form)| {
        let digits = text.split(separator).count() * form.len();
        [12, 16, 40].contains(&digits) && text.split(separator).all(|group| fits(group, form))
    })
}

fn is_host_name(text: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.trim_matches('-') == label
            && label.chars().all(|character| character.is_alphanumeric() || character == '-')
    };
    let is_top = |(_, top): (&str, &str)| top.len() > 1 && top.chars().all(char::is_alphabetic);
    text.len() <= 255 && text.split('.').all(is_label) && text.rsplit_once('.').is_none_or(is_top)
}

/// Validates an email address: `a@b` or `Somebody <a@b>`.
fn is_email(text: &str) -> bool {
    let text = text.trim();
    let named = text.strip_suffix('>').and_then(|text| text.rsplit_once('<'));
    let Some((local_part, host)) = named.map_or(text, |(_, address)| address).rsplit_once('@')
    else {
        return false;
    };
    let is_plain =
        |character: char| !character.is_control() && !" ()<>[]:;@\\,\"".contains(character);
    let is_dotted =
        |text: &str| text.split('.').all(|label| !label.is_empty() && label.chars().all(is_plain));
    let is_quoted =
        local_part.len() > 2 && local_part.starts_with('"') && local_part.ends_with('"');
    (is_quoted || is_dotted(local_part)) && is_dotted(host)
}

/// Validates a request URI, which has a scheme or is an absolute path.
fn is_uri(text: &str) -> bool {
    let is_scheme = |scheme: &str| {
        scheme.starts_with(|first: char| first.is_ascii_alphabetic())
            && scheme
                .chars()
                .all(|character| character.is_ascii_alphanumeric() || "+-.".contains(character))
    };
    let after_scheme =
        text.split_once(':').filter(|(scheme, _)| is_scheme(scheme)).map(|(_, rest)| rest);
    let authority = after_scheme.and_then(|rest| rest.strip_prefix("//")?.split(['/', '?']).next());
    let host = authority.and_then(|authority| authority.rsplit('@').next()).unwrap_or_default();
    let port =
        host.rsplit(']').next().and_then(|tail| tail.rsplit_once(':')).map_or("", |(_, port)| port);
    let mut escapes = text.split('?').next().unwrap_or_default().split('%').skip(1);
    (after_scheme.is_some() || text.starts_with('/') || text == "*")
        && !text.contains(|character: char| character.is_ascii_control())
        && !host.contains([' ', '\\', '^', '`', '{', '|', '}'])
        && (port.is_empty() || is_number(port))
        && escapes.all(|rest| rest.get(..2).is_some_and(|digits| fits(digits, "xx")))
}

fn is_date(text: &str) -> bool {
    fits(text, "9999-99-99") && text.parse::<Date>().is_ok()
}

fn is_date_time(text: &str) -> bool {
    let Some((day, time)) = text.split_once(['T', 't']) else { return false };
    let Some((time, mut zone)) = time.split_at_checked(8) else { return false };
    if let Some(fraction) = zone.strip_prefix('.') {
        zone = fraction.trim_start_matches(|character: char| character.is_ascii_digit());
        if zone.len() == fraction.len() {
            return false;
        }
    }
    is_date(day)
        && fits(time, "99:99:99")
        && time.split(':').zip(["23", "59", "59"]).all(|(number, max)| number <= max)
        && ["Z", "z", "+99:99", "-99:99"].iter().any(|form| fits(zone, form))
}

/// Accepts any string in which some number is followed by a time unit, such as `1h30m` or `22 seconds`.
fn is_duration(text: &str) -> bool {
    const SHORT: [&str; 11] = ["ns", "us", "µs", "μs", "ms", "s", "m", "h", "hr", "d", "w"];
    const LONG: [&str; 9] = ["nano", "micro", "milli", "sec", "min", "hour", "day", "wk", "week"];
    let has_unit = |tail: &str| {
        let word = tail.trim_start().split(|character: char| !character.is_alphabetic()).next();
        let word = word.unwrap_or_default().to_lowercase();
        SHORT.contains(&word.as_str()) || LONG.iter().any(|unit| word.starts_with(unit))
    };
    text == "0" || text.split(|character: char| character.is_ascii_digit()).skip(1).any(has_unit)
}

fn is_rgb_color(text: &str) -> bool {
    let Some(inner) = text.strip_prefix("rgb(").and_then(|rest| rest.strip_suffix(')')) else {
        return false;
    };
    let is_part =
        |part: &str| part.trim().parse().is_ok_and(|level: u8| level.to_string() == part.trim());
    inner.split(',').count() == 3 && inner.split(',').all(is_part)
}

/// Extracts the digits of a number with group separators. A trailing `X` is ten.
fn digits(text: &str) -> Vec<u32> {
    let characters = text.chars().filter(|character| !matches!(character, ' ' | '-'));
    let digit = |character: char| {
        character
            .to_digit(10)
            .or((character == 'X' && text.find('X') == Some(text.len() - 1)).then_some(10))
    };
    characters.take(20).map(digit).collect::<Option<_>>().unwrap_or_default()
}

#[allow(clippy::arithmetic_side_effects, reason = "a few decimal digits")]
fn is_isbn10(text: &str) -> bool {
    let digits = digits(text);
    let sum: u32 = digits.iter().zip(1..).map(|(digit, weight)| digit * weight).sum();
    digits.len() == 10 && sum.is_multiple_of(11)
}

#[allow(clippy::arithmetic_side_effects, reason = "a few decimal digits")]
fn is_isbn13(text: &str) -> bool {
    let digits = digits(text);
    let sum: u32 =
        digits.iter().zip([1, 3].iter().cycle()).map(|(digit, weight)| digit * weight).sum();
    digits.len() == 13 && !digits.contains(&10) && sum.is_multiple_of(10)
}

#[allow(clippy::arithmetic_side_effects, reason = "a few decimal digits")]
fn is_credit_card(text: &str) -> bool {
    let digits = digits(text);
    let weighed =
        digits.iter().rev().zip([1, 2].iter().cycle()).map(|(digit, weight)| digit * weight);
    let sum: u32 = weighed.map(|product| product / 10 + product % 10).sum();
    (13..=16).contains(&digits.len()) && !digits.contains(&10) && sum.is_multiple_of(10)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::find_check;

    /// A format with its valid and invalid strings, separated by `|`.
    const CASES: [(&str, &str, &str); 21] = [
        ("bsonobjectid", "507f1f77bcf86cd799439011", "507f1f77bcf86cd79943901"),
        ("byte", "YQ==|", "YQ|ä"),
        ("cidr", "10.0.0.1/8|fe80::/64", "10.0.0.0|10.0.0.0/33|10.0.0.0/+8"),
        ("creditcard", "4111 1111 1111 1111", "4111 1111 1111 1112"),
        ("date", "2024-02-29", "2023-02-29|20240229"),
        (
            "date-time",
            "2014-12-15T19:30:20Z|2014-12-15t19:30:20.5+01:00",
            "2014-12-15T24:00:00Z|2014-12-15T19:30:20",
        ),
        ("duration", "1h30m|1.5s|22 ns|3 days|0", "1|soon|3 apples"),
        ("email", "a.b@example.org|A B <a@b>", "a|a b@c|a@"),
        ("hexcolor", "#fff|00FF00", "#ffff"),
        ("hostname", "a|a-1.example.org", "-a|a..b|a_b|10.0.0.1"),
        ("ipv4", "10.0.0.1|010.0.0.1", "10.0.0|::1|256.0.0.1"),
        ("ipv6", "::1", "10.0.0.1|:::"),
        ("isbn", "0321751043|978-0321751041|080442957X", "0321751044|978-0321751042"),
        ("k8s-long-name", "a.b", "A"),
        ("k8s-short-name", "a-b", "a.b"),
        ("mac", "00:00:5e:00:53:01|0000.5e00.5301", "00:00:5e:00:53|00:00-5e:00:53:01"),
        ("rgbcolor", "rgb(0, 10,255)", "rgb(0,0,256)|rgb(0,0)"),
        ("ssn", "111-22-3333", "111-22-333"),
        ("uri", "https://a@[::1]:1/b%20?c=%|/a|urn:a", "a/b||http://a b/|http://a:b|/%zz"),
        (
            "uuid",
            "a8098c1a-f86e-11da-bd1a-00112444be1e|A8098C1AF86E11DABD1A00112444BE1E",
            "a8098c1a-f86e-11da-bd1a",
        ),
        ("uuid4", "025b0d74-00a2-4048-bf57-227c5111bb34", "a8098c1a-f86e-11da-bd1a-00112444be1e"),
    ];

    #[test]
    fn formats_accept_only_valid_strings() {
        for (format, good, bad) in CASES {
            let test = find_check(format).expect("a format");
            good.split('|').for_each(|text| assert!(test(text), "{text:?} is a {format}"));
            bad.split('|').for_each(|text| assert!(!test(text), "{text:?} is no {format}"));
        }
        assert!(find_check("password").is_none() && find_check("color").is_none());
    }

    proptest! {
        #[test]
        fn format_validators_never_panic(text in "[0-9aäXTZ:./%@ -]{0,40}") {
            for (format, ..) in CASES {
                find_check(format).expect("a format")(&text);
            }
        }
    }
}

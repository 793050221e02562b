//! Parser for stop signal names in images and pod specs.

/// SIGTERM.
pub(crate) const TERM: i32 = 15;
/// SIGKILL.
pub(crate) const KILL: i32 = 9;

/// Parses a signal that is given by name, with or without `SIG`, or by number.
pub(crate) fn number(name: &str) -> Option<i32> {
    if let Ok(number) = name.parse::<i32>() {
        return (1..=64).contains(&number).then_some(number);
    }
    let upper = name.to_uppercase();
    let full_name = if upper.starts_with("SIG") { upper } else { format!("SIG{upper}") };
    let canonical = match full_name.as_str() {
        "SIGIOT" => "SIGABRT",
        "SIGCLD" => "SIGCHLD",
        "SIGPOLL" => "SIGIO",
        other => other,
    };
    canonical
        .parse::<nix::sys::signal::Signal>()
        .ok()
        .map(|signal| signal as i32)
        .or_else(|| parse_realtime(&full_name, "SIGRTMIN", 1, 34))
        .or_else(|| parse_realtime(&full_name, "SIGRTMAX", -1, 64))
}

/// Parses a real-time signal such as `SIGRTMIN+3`. Its offset counts from `base_number` in `direction`, which is 1 or
/// -1.
fn parse_realtime(name: &str, base_name: &str, direction: i32, base_number: i32) -> Option<i32> {
    let suffix = name.strip_prefix(base_name)?;
    if suffix.is_empty() {
        return Some(base_number);
    }
    let digits = suffix.strip_prefix(if direction > 0 { '+' } else { '-' })?;
    let offset = i32::from(digits.parse::<u8>().ok()?);
    let number = base_number.saturating_add(direction.saturating_mul(offset));
    (34..=64).contains(&number).then_some(number)
}

#[cfg(test)]
mod tests {
    use super::number;

    #[test]
    fn signals_parse_by_name_and_number() {
        let cases = [
            ("SIGTERM", 15),
            ("term", 15),
            ("QUIT", 3),
            ("9", 9),
            ("IOT", 6),
            ("SIGCLD", 17),
            ("SIGPOLL", 29),
            ("SIGRTMIN+3", 37),
            ("SIGRTMAX-1", 63),
        ];
        for (name, expected) in cases {
            assert_eq!(number(name), Some(expected), "{name}");
        }
        assert_eq!(number("SIGNONSENSE"), None);
        assert_eq!(number("SIGRTMIN+2147483647"), None);
        assert_eq!(number("SIGRTMIN-3"), None);
        assert_eq!(number("99"), None);
    }
}

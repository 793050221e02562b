//! The conversion of a hostname from DHCP to a name that is valid for a Node: a DNS subdomain (RFC 1123) that also fits
//! the label `kubernetes.io/hostname`.

/// The name of a machine that has neither a name from DHCP nor a NIC.
pub const FALLBACK: &str = "podium";
/// The limit of a DNS label, and of a Kubernetes label's value.
pub const BYTES_MAX: usize = 63;

/// Lowers the case and replaces other characters with `-`. Of a name that is too long, only the first label is kept. A
/// valid name is unchanged. Returns `None` if the name has no letter or digit.
#[must_use]
pub fn normalize(name: &str) -> Option<String> {
    let labels: Vec<String> = name.split('.').filter_map(normalize_label).collect();
    let whole = labels.join(".");
    let first = labels.into_iter().next()?;
    Some(if whole.len() <= BYTES_MAX { whole } else { first })
}

fn normalize_label(label: &str) -> Option<String> {
    let convert = |character: char| match character.is_ascii_alphanumeric() {
        true => character.to_ascii_lowercase(),
        false => '-',
    };
    let characters = label.chars().map(convert).skip_while(|character| *character == '-');
    let shortened: String = characters.take(BYTES_MAX).collect();
    let label = shortened.trim_end_matches('-');
    (!label.is_empty()).then(|| label.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_from_dhcp_become_valid_and_valid_names_are_unchanged() {
        let longest = format!("n1.{}", "d".repeat(60));
        for (name, expected) in [
            ("n1", Some("n1")),
            ("a--b.10.example.com", Some("a--b.10.example.com")),
            (longest.as_str(), Some(longest.as_str())),
            (format!("{longest}d").as_str(), Some("n1")),
            ("NUC-01", Some("nuc-01")),
            ("k8s_node1", Some("k8s-node1")),
            ("_Rack_.-1..Example.", Some("rack.1.example")),
            (format!("{}-b", "a".repeat(62)).as_str(), Some("a".repeat(62).as_str())),
            ("-._", None),
            ("", None),
        ] {
            assert_eq!(normalize(name).as_deref(), expected, "{name}");
        }
    }
}

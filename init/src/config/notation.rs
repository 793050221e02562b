//! Parsers for values that have several common notations: sizes, MAC addresses, PCI addresses and device IDs.

use crate::hardware::matches;

/// A smaller number without a unit is more likely gigabytes or megabytes than bytes.
const BARE_BYTES_MIN: u64 = 100_000_000;
pub(super) const WILDCARDS: [char; 3] = ['*', '?', '['];

/// Parses `200GB`, `200 G`, `1.5TiB`, `200Gi` or a number of bytes. As in Kubernetes, a unit without `i` is decimal.
pub(super) fn size_bytes(text: &str) -> Option<u64> {
    let text = text.trim().to_ascii_lowercase();
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    if unit.is_empty() {
        return number.parse().ok().filter(|bytes| *bytes >= BARE_BYTES_MIN);
    }
    let unit = unit.strip_suffix('b').unwrap_or(unit);
    let (prefix, base): (_, u128) = match unit.strip_suffix('i') {
        Some("") => return None,
        Some(prefix) => (prefix, 1024),
        None => (unit, 1000),
    };
    let power =
        ["", "k", "m", "g", "t", "p"].iter().position(|known_prefix| *known_prefix == prefix)?;
    let (whole, fraction) = number.trim().split_once('.').unwrap_or((number.trim(), ""));
    let unit_bytes = base.checked_pow(power.try_into().ok()?)?;
    // Integer arithmetic is exact: 1.5 is 15 / 10.
    let numerator: u128 = format!("{whole}{fraction}").parse().ok()?;
    let denominator = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    let bytes = numerator.checked_mul(unit_bytes)?.checked_div(denominator)?;
    bytes.try_into().ok()
}

/// Converts a MAC address, or a glob for one, to the kernel's notation: lower case, with colons.
pub(super) fn mac(text: &str) -> Option<String> {
    let text = text.trim().to_ascii_lowercase();
    if text.contains(WILDCARDS) {
        // Between brackets, a dash denotes a range.
        let dashes_to_colons = |part: &str| match part.ends_with(']') {
            true => part.to_owned(),
            false => part.replace('-', ":"),
        };
        let glob: String = text.split_inclusive(['[', ']']).map(dashes_to_colons).collect();
        let is_valid = glob.chars().all(|c| c.is_ascii_hexdigit() || ":*?[]-".contains(c));
        let has_octets =
            glob.split(|c: char| !c.is_ascii_hexdigit()).all(|digits| digits.len() <= 2);
        return (is_valid && (has_octets || glob.contains('['))).then_some(glob);
    }
    let groups: Vec<&str> = text.split([':', '-', '.', ' ']).collect();
    let digits: String = match groups.iter().all(|group| matches!(group.len(), 1 | 2)) {
        // macOS and BSD omit leading zeroes.
        true => groups.iter().map(|group| format!("{group:0>2}")).collect(),
        false if groups.iter().all(|group| matches!(group.len(), 4 | 6 | 12)) => groups.concat(),
        false => return None,
    };
    let octets: Vec<_> = digits.as_bytes().chunks(2).map(String::from_utf8_lossy).collect();
    (digits.len() == 12 && digits.chars().all(|c| c.is_ascii_hexdigit())).then(|| octets.join(":"))
}

/// Converts a PCI address as `lspci` or `lshw` prints it, or a glob for one, to the kernel's notation.
pub(super) fn pci(text: &str) -> Option<String> {
    let text = text.trim().to_ascii_lowercase();
    let text = text.strip_prefix("pci@").unwrap_or(&text);
    let domain = if matches("[0-9a-f][0-9a-f]:*", text) { "0000:" } else { "" };
    let address = format!("{domain}{text}");
    let is_valid = address.chars().all(|c| c.is_ascii_hexdigit() || ":.*?[]-".contains(c));
    let is_whole = address.contains(WILDCARDS) || matches("????:??:??.[0-7]", &address);
    (is_valid && is_whole).then_some(address)
}

/// Converts a vendor and product ID, as `lsusb`, `lspci -nn` or sysfs prints them, to the form `10c4:ea60`.
pub(super) fn parse_device_id(text: &str) -> Option<String> {
    let text = text.trim().trim_matches(['[', ']']).to_ascii_lowercase();
    let (vendor, product) = text.split_once(':')?;
    Some(format!("{:04x}:{:04x}", parse_hex_id(vendor)?, parse_hex_id(product)?))
}

fn parse_hex_id(number: &str) -> Option<u16> {
    let digits = number.strip_prefix("0x").unwrap_or(number);
    // `from_str_radix` would accept a sign.
    if digits.starts_with('+') {
        return None;
    }
    u16::from_str_radix(digits, 16).ok()
}

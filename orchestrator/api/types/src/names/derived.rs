//! Deterministic names for objects that controllers create.
//!
//! Where Kubernetes would use a random suffix, Podium uses a hash of the inputs to the controller's decision, which
//! makes creation idempotent. If a controller repeats a decision on a stale cache, it requests the same name again and
//! the API server rejects the duplicate.

use sha2::{Digest as _, Sha256};

/// Kubernetes' suffix alphabet. It has no vowels, to avoid words, and no look-alike characters.
const LETTERS: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";

/// The longest name of an object that becomes a host name or a label.
const LONGEST: usize = 63;

/// Hashes the parts into name characters. Boundaries matter: `["a", "bc"]` and `["ab", "c"]` differ.
#[must_use]
pub fn digest(parts: &[&str]) -> String {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update(u64::try_from(part.len()).unwrap_or(u64::MAX).to_le_bytes());
        hash.update(part.as_bytes());
    }
    hash.finalize()
        .iter()
        .map(|byte| char::from(LETTERS[usize::from(*byte) % LETTERS.len()]))
        .collect()
}

/// Joins `base`, `separator` and the first `length` characters of `digest`, truncating `base` so that the result fits
/// in 63 bytes.
#[must_use]
pub fn join(base: &str, separator: char, digest: &str, length: usize) -> String {
    let suffix: String = digest.chars().take(length).collect();
    let base_length = LONGEST.saturating_sub(suffix.len() + separator.len_utf8());
    let base: String = base.chars().take(base_length).collect();
    let base = base.trim_end_matches(['.', '-']);
    format!("{base}{separator}{suffix}")
}

#[cfg(test)]
mod tests {
    use super::{digest, join};

    #[test]
    fn digest_depends_on_part_boundaries() {
        assert_ne!(digest(&["a", "bc"]), digest(&["ab", "c"]));
        assert_eq!(digest(&["a", "bc"]), digest(&["a", "bc"]));
    }

    #[test]
    fn long_names_are_truncated_before_the_suffix() {
        let name = join(&"a".repeat(100), '-', &digest(&["x"]), 5);
        assert_eq!(name.len(), 63);
        assert!(name.ends_with(&digest(&["x"])[..5]));
        assert_eq!(join("web", '-', "bcdfghj", 5), "web-bcdfg");
    }
}

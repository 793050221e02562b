//! Password files as `htpasswd` writes them.

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest as _, Md5};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use serde::{Deserialize, Serialize};

/// About a second of CPU time for each attempt.
const BCRYPT_COST_MAX: u32 = 14;

/// Password hashes by user name.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Users(pub BTreeMap<String, String>);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "line {0} is not USER:HASH with an MD5, SHA-1 or bcrypt hash (of cost {BCRYPT_COST_MAX} at most); write it with `htpasswd -B`"
)]
pub struct InvalidLine(usize);

impl fmt::Debug for Users {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

impl Users {
    pub fn parse(text: &str) -> Result<Self, InvalidLine> {
        let mut users = BTreeMap::new();
        for (index, line) in text.trim_start_matches('\u{feff}').lines().map(str::trim).enumerate()
        {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let mut fields = line.split(':');
            let user = fields.next();
            let supported_hash = fields.next().filter(|hash| is_supported(hash));
            let (user, hash) = user.zip(supported_hash).ok_or(InvalidLine(index + 1))?;
            users.entry(user.to_owned()).or_insert_with(|| hash.to_owned());
        }
        Ok(Self(users))
    }
}

fn is_supported(hash: &str) -> bool {
    ["$apr1$", "$1$", "{SHA}", "{PLAIN}"].iter().any(|scheme| hash.starts_with(scheme))
        || hash.parse::<bcrypt::HashParts>().is_ok_and(|parts| parts.get_cost() <= BCRYPT_COST_MAX)
}

/// Whether the password has this hash.
#[must_use]
pub fn verify(password: &[u8], hash: &str) -> bool {
    let computed = match hash.split('$').collect::<Vec<_>>()[..] {
        _ if hash.starts_with("{PLAIN}") => [b"{PLAIN}", password].concat(),
        _ if hash.starts_with("{SHA}") => {
            format!("{{SHA}}{}", STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, password)))
                .into()
        }
        ["", scheme @ ("apr1" | "1"), salt, _] if salt.len() <= 8 => {
            compute_md5_crypt(password, &format!("${scheme}$"), salt)
        }
        // A hash that bcrypt cannot parse matches no password.
        _ => return bcrypt::verify(password, hash).unwrap_or(false),
    };
    // The time to compare two digests says nothing about their inputs.
    digest(&SHA256, &computed).as_ref() == digest(&SHA256, hash.as_bytes()).as_ref()
}

fn compute_md5_crypt(password: &[u8], scheme: &str, salt: &str) -> Vec<u8> {
    const ALPHABET: &[u8] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    let alternate = Md5::digest([password, salt.as_bytes(), password].concat());
    let mut input = [password, scheme.as_bytes(), salt.as_bytes()].concat();
    input.extend(alternate.iter().cycle().take(password.len()));
    let mut bits = password.len();
    while bits > 0 {
        input.push(if bits & 1 == 1 { 0 } else { password[0] });
        bits >>= 1;
    }
    let mut sum = Md5::digest(input);
    for round in 0..1000_usize {
        let (first, last) =
            if round % 2 == 1 { (password, &sum[..]) } else { (&sum[..], password) };
        let salt = if round % 3 == 0 { "" } else { salt };
        let middle = if round % 7 == 0 { &[] } else { password };
        sum = Md5::digest([first, salt.as_bytes(), middle, last].concat());
    }
    let mut hash = format!("{scheme}{salt}$").into_bytes();
    for positions in [0, 6, 12, 1, 7, 13, 2, 8, 14, 3, 9, 15, 4, 10, 5, 11].chunks(3) {
        let bits = positions
            .iter()
            .fold(0, |bits, position: &usize| bits << 8 | usize::from(sum[*position]));
        hash.extend((0..=positions.len()).map(|digit| ALPHABET[(bits >> (6 * digit)) & 63]));
    }
    hash
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_of_openssl_and_libxcrypt_are_verified() {
        for hash in [
            "$apr1$dgiQ2QRX$w0aDix6WoqYkqvjAo39nI.",
            "$1$EFXF9CnA$1cHakSyJ1oD4Yjdw0JYVv/",
            "{SHA}2R19VYOG95Eu8opINCfmBf5O6ic=",
            "$2y$04$abcdefghijklmnopqrstuuSPrD0SEY2WdlYVzbVGhiK2LyCg/cL/q",
        ] {
            let users =
                Users::parse(&format!("\u{feff}# staff\r\n\r\nuser:{hash}:comment\r\n")).unwrap();
            assert!(verify(b"a password of 22 bytes", &users.0["user"]), "{hash}");
            assert!(!verify(b"", hash) && !verify(hash.as_bytes(), hash), "{hash}");
        }
        assert_eq!(Users::parse("\nuser:secret"), Err(InvalidLine(2)));
    }
}

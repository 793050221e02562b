//! Test helper that checks node-to-node messages against the encodings of released versions.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Asserts that a value encodes to and decodes from `golden`.
#[track_caller]
pub fn check<T: Serialize + DeserializeOwned>(value: &T, golden: &[u8]) {
    let bytes = |value: &T| postcard::to_stdvec(value).expect("bytes").escape_ascii().to_string();
    let expected = golden.escape_ascii().to_string();
    assert_eq!(bytes(value), expected, "the encoding differs from the golden bytes");
    let decoded: T = postcard::from_bytes(golden).expect("understood");
    assert_eq!(bytes(&decoded), expected, "the golden bytes decode to a different value");
}

//! For tests of what nodes say to each other, here and in the node program: that it is said in the bytes of versions that landed.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// A value that is said as `golden`, and understood from it.
#[track_caller]
pub fn check<T: Serialize + DeserializeOwned>(value: &T, golden: &[u8]) {
    let bytes = |value: &T| postcard::to_stdvec(value).expect("bytes").escape_ascii().to_string();
    let said = golden.escape_ascii().to_string();
    assert_eq!(bytes(value), said, "it is said in another way");
    let heard: T = postcard::from_bytes(golden).expect("understood");
    assert_eq!(bytes(&heard), said, "it is understood as something else");
}
